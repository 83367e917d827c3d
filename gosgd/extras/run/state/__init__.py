"""The state of a script's modules: what it consists of, and how a restarted or resumed rank gets it back.

The state is every parameter, buffer and attribute of every module that the script has built. What never changes is not
stored. What is equal on all ranks comes from a peer or the checkpoint. The rest is in the rank's own journal, or is
reported as a deviation.
"""
