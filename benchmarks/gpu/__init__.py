"""Does gosgd work on this GPU machine, and what does it cost there? `python -m benchmarks.gpu` checks both."""
