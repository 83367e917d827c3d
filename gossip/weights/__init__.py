"""The weights that a worker exchanges: one vector, and tensors that training adds later."""
