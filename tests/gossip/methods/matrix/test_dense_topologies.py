"""Dense mixing matrices take few, large messages, and the reported traffic is what was sent."""

from collections import Counter

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.remote_objects import in_new_process
from support.workers import Worker
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.gossip.runtime.devices import transfer_pipeline
from gosgd.gossip.schedules import graphs, neighbour_exchange
from gosgd.gossip.schedules.stochastic_matrices import to_mixing_op, validate_matrix

pytestmark = pytest.mark.slow


def random_matrix(rows):
    return np.random.default_rng(0).dirichlet(np.ones(rows), rows)


class SmallBuffer(Worker):
    def __init__(self, *arguments):
        neighbour_exchange.BUFFER_BYTES = 4 * 50
        transfer_pipeline._BUCKET_NUMEL_LIMITS = 50, 50
        transfer_pipeline._MIN_BYTES_IN_FLIGHT = 0
        super().__init__(*arguments)


def test_dense_mixing_matches_matrix_product_and_reports_sent_bytes(team):
    workers = 6
    weighted_mean = np.tile(random_matrix(workers)[0], (workers, 1))
    all_reduce = [2 * (workers - 1) / workers] * workers
    cases = [
        (graphs.complete(workers), all_reduce),
        (weighted_mean, all_reduce),
        ((np.eye(workers) + weighted_mean) / 2, all_reduce),
        (random_matrix(workers), [5] * 6),
        (graphs.star(workers), [5, 1, 1, 1, 1, 1]),
        (random_matrix(workers + 1), [10, 5, 5, 5, 5, 5]),
    ]
    matrices = [validate_matrix(matrix, workers, "") for matrix, _ in cases]
    job = team("matrix", workers, {"schedule": matrices}, worker=SmallBuffer)
    job.ask("start")
    center, sent = job.vectors()[0], np.zeros(workers)
    for matrix, (_, vectors) in zip(matrices, cases, strict=True):
        job.ask("perturb")
        expected = matrix @ np.vstack([center, job.vectors()])
        job.ask("drift", np.zeros((1, len(center)), np.float32))
        np.testing.assert_allclose(job.vectors(), expected[1:], atol=1e-5)
        sent += 4 * len(center) * np.array(vectors)
        assert [stats["sent_bytes"] for stats in job.ask("stats")] == pytest.approx(sent, abs=2)
        assert to_mixing_op(matrix, workers, "").vectors == pytest.approx(sum(vectors))


class OneOf32(TorchDispatchMode):
    """One of 32 ranks on torch's fake backend, which sends nothing. It counts the dispatched operations."""

    def __init__(self):
        from torch.testing._internal.distributed.fake_pg import FakeStore

        super().__init__()
        dist.init_process_group("fake", rank=5, world_size=32, store=FakeStore())

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.calls[function.namespace] += 1
        return function(*args, **(kwargs or {}))

    def count(self, matrix):
        self.calls = Counter()
        weights = torch.zeros(25_000_000)
        exchange = neighbour_exchange.NeighbourExchange(5, weights.device, lambda transfer: None)
        with self:
            exchange.mix(to_mixing_op(matrix, 32, ""), {6: weights})
        return self.calls["c10d"]


def test_dense_mixing_of_large_model_needs_few_communication_calls():
    rank = in_new_process(OneOf32)
    try:
        rank.answer()
        assert rank.ask("count", graphs.complete(32)) == 6
        assert rank.ask("count", random_matrix(32)) == 6 * 2 * 31
    finally:
        rank.end()
