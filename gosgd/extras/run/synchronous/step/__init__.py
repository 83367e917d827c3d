"""The parts of a synchronous step: the DDP models, their buckets and buffers, and the fault-tolerant all-reduce."""
