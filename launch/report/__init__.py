"""Report page of runs: `gosgd report`."""
