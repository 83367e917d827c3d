"""Fault-tolerant `torch.distributed` for scripts: gloo or NCCL collectives that survive worker failures."""
