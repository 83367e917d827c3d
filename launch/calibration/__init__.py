"""`gosgd calibrate`: measures a job on its real cluster, and stores the result for `compare` and `explain`."""
