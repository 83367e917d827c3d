"""torch.distributed for a script: real operations of gloo or NCCL, among ranks that die and are restarted."""
