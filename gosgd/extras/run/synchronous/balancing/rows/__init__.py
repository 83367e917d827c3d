"""Lets a fast rank, the *helper*, compute some rows of a slow rank's passes, the *owner's*.

The owner's script gets whole outputs, and the helper adds the gradient of these rows to its own. So DDP's all-reduce is
unchanged. The helper computes these rows during its own forward pass, so that the same autocast settings apply.
"""
