"""The files that `gosgd run` writes for a script: metrics, the run summary, and markers for the supervisor."""
