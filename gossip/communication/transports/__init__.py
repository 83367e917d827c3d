"""Transports that share control blocks and message buffers through shared memory, CUDA IPC or the network."""
