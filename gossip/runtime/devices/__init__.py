"""The devices of a worker: which accelerator it uses, and the processes over which its model is sharded."""
