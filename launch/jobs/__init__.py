"""Job definitions for YAML files and scripts: configuration loading, pre-launch validation and resource planning."""
