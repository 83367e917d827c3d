"""One step of a script: its models, DDP's buckets and buffers, and the commit of each all-reduce."""
