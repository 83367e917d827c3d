"""The schedule of the runs `matrix`, for two workers."""


def pull(step, workers):
    """Mix the workers with the central variable after every second step."""
    return [[0.5, 0.25, 0.25], [0.5, 0.5, 0], [0.5, 0, 0.5]] if step % 2 else None
