"""What a job runs, a YAML file or a script: its command line, its checks and its plan."""
