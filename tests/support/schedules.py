"""User-defined schedules of mixing matrices, for `exchange: {method: matrix}`."""

import os

import numpy as np


def ring_and_center(step, workers):
    """Cycle through three steps: average on a ring, pull towards the central variable, and skip the exchange."""
    if step % 3 == 2:
        return None
    if step % 3 == 0:
        return 0.75 * np.eye(workers) + 0.25 * np.roll(np.eye(workers), 1, axis=1)
    matrix = 0.8 * np.eye(workers + 1)
    matrix[1:, 0] = 0.2
    matrix[0] = 1 / (workers + 1)
    return matrix


def averaging(step, workers):
    """Return the matrix that averages all workers uniformly."""
    return np.full((workers, workers), 1 / workers)


def wrong_shape(step, workers):
    return np.eye(workers + 3)


def wrong_sum(step, workers):
    return 0.9 * np.eye(workers)


def negative(step, workers):
    return np.eye(workers) + np.roll(np.eye(workers), 1, axis=1) - np.roll(np.eye(workers), -1, axis=1)


def wrong_later(step, workers):
    return np.eye(workers) * (1.0 if step < 4 else 0.5)


def no_matrix(step, workers):
    return "nothing"


def of_step_only(step):
    return None


def average_every(step, workers, period=200):
    return None if (step + 1) % period else averaging(step, workers)


def halves(step, workers):
    """Return a disconnected topology, in which each half of the workers averages only within itself."""
    return np.kron(np.eye(2), averaging(step, workers // 2))


def push(step, workers):
    """Return a column-stochastic directed ring. In every other step, worker 0 also sends to worker 2."""
    edges = np.eye(workers) + np.roll(np.eye(workers), 1, 0)
    edges[2, 0] = step % 2 == 0
    return edges / edges.sum(0)


def by_rank(step, workers, differs):
    """Return a faulty schedule: from step 3 on, worker 0 gets a different matrix from the other workers."""
    if step < 3 or os.environ["RANK"] == "0":
        return averaging(step, workers)
    return {"time": None, "edges": np.eye(workers), "entries": (np.eye(workers) + 1 / workers) / 2}[differs]


def reference(matrices, start, updates):
    """Return the weights [T, M, D] after each step and their final mean, by algorithm 1 of Assran et al. 2019 (SGP).

    With row-stochastic matrices all push-sum masses stay 1, so this reduces to W <- K (W + update).
    """
    numerators, masses, after = start.copy(), np.ones((len(start), 1)), []
    for matrix, update in zip(matrices, updates, strict=True):
        numerators = numerators + update(numerators / masses)
        if matrix is not None:
            numerators, masses = matrix @ numerators, matrix @ masses
        after.append(numerators / masses)
    return np.array(after), numerators.mean(0)
