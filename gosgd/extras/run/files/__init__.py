"""What the job of a script writes beside the script, and what a restarted script must not overwrite."""
