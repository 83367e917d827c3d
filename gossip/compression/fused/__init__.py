"""Triton kernels that write and merge the messages of the built-in compressors on a GPU, with their statistics.

Each class here has the format of the torch code that it replaces, which remains the CPU path and the reference. Workers
on CPUs and GPUs can therefore exchange messages. Only `selection.py` may be imported where Triton is missing.
"""
