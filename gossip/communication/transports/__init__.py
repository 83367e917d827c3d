"""Transports that share worker status and message buffers through shared memory, CUDA IPC or the network."""
