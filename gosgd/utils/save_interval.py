"""How often to save by the wall clock, for the workers' checkpoints and the parameter server's snapshots."""

_MAX_PAUSE_SHARE = 0.02
"""The share of its time for which training may wait for saves, whatever their interval then is."""
_USUAL_SHARE = 0.01
"""The share that includes the write. It runs in the background, but competes with training for CPUs and the network."""
_USUAL_MAX_INTERVAL_S = 900.0


def save_interval_s(pause_s: float, write_s: float, shortest_s: float) -> float:
    """Return the seconds from one save to the next.

    Args:
        pause_s: how long training has waited for the last save.
        write_s: how long its file took to write.
    """
    usual_s = min((pause_s + write_s) / _USUAL_SHARE, _USUAL_MAX_INTERVAL_S)
    return max(shortest_s, usual_s, pause_s / _MAX_PAUSE_SHARE)
