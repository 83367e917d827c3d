"""Support for user-defined Datasets and DataLoaders."""
