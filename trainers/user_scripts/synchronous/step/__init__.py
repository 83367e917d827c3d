"""One step of a script: its passes, DDP's buckets and buffers, and the commit of each all-reduce."""
