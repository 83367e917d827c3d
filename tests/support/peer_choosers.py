"""A user-defined peer selection function, for `exchange.peers`."""


def last(ranks, rank, sent, generator):
    """Choose the highest rank."""
    return ranks[-1] if ranks else None
