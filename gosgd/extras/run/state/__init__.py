"""Tracks the state of a script's modules, and restores it on a restarted or resumed rank.

The state consists of every parameter, buffer and attribute of every module that the script has built. Each of these is
called a *slot*. Constant values are not stored. Values that are equal on all ranks come from a peer or the checkpoint.
Per-rank values come from the rank's own journal. Anything else is reported to the user as an inexact recovery.
"""
