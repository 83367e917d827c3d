"""Storage of control words and message slots in shared memory, GPU memory and on other hosts."""
