"""A compressed exchange needs few kernel launches and rounds, and the simulator and `explain` count every round."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.streamed_training import StreamedWorker
from torch.utils._python_dispatch import TorchDispatchMode

from gosgd.gossip.communication.queue.copy_backends import CopyBackend
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression import shards
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.fused import selection
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.schedules.compressed_mixing import CompressionContext, choose_mixing


class CountingLink(TorchDispatchMode):
    """A fake network for meta tensors, which counts the torch operations that follow the first transfer."""

    def __init__(self, rounds=0):
        super().__init__()
        self.reported, self.rounds, self.operations = [], rounds, 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.operations += self.rounds > 0 and not func.is_view and "empty" not in str(func)
        return func(*args, **(kwargs or {}))

    def report(self, traffic):
        self.reported.append(traffic.nbytes)

    def start_messages(self, outgoing, incoming, scratch):
        self.rounds += 1
        return lambda: {peer: torch.empty(size, dtype=torch.uint8, device="meta") for peer, size in incoming.items()}


def exchange_a_billion(name, op, of_weights):
    vector, link, compression = torch.empty(10**9, device="meta"), CountingLink(), Compression(name)
    algorithm = choose_mixing(op, compression, of_weights)
    context = CompressionContext(compression, link, 0, len(op.rows) - 1, Workspace, lambda failed: None)
    mixing = algorithm(context, vector, [len(vector)])
    with link:
        mixing.mix(op, vector, "0")
    predicted = algorithm.traffic(op, compression, [len(vector)], vector.dtype)
    assert link.reported == [traffic.nbytes for traffic in predicted]
    assert link.rounds == len(predicted)
    return link


@pytest.mark.parametrize("workers", [2, 4, 16])
@pytest.mark.parametrize("name", ["sign", "int2", "int4", "topk", "float16"])
@pytest.mark.slow
def test_the_mean_update_takes_two_rounds_and_few_operations(name, workers):
    link = exchange_a_billion(name, Mix.uniform(workers), of_weights=False)
    assert link.rounds == 2
    assert link.operations <= 300


@pytest.mark.parametrize(("degree", "rounds"), [(2, 1), (4, 2)])
def test_neighbours_take_more_rounds_only_to_bound_the_memory(degree, rounds):
    matrix = np.eye(9)
    matrix[1:, 1:] = sum(np.roll(np.eye(8), shift, 1) for shift in range(degree + 1)) / (degree + 1)
    link = exchange_a_billion("bfloat16", Mix(range(9), matrix), of_weights=True)
    assert link.rounds == rounds
    assert link.operations <= 300


@pytest.fixture
def kernels(monkeypatch):
    """Choose the Triton codecs for meta tensors, and list their launches."""
    kernel = pytest.importorskip("gosgd.gossip.compression.fused.kernel")
    launched = []
    monkeypatch.setattr(kernel.Kernel, "__call__", lambda *call: launched.append(call))
    monkeypatch.setattr(selection, "_is_supported", lambda vector: vector.is_meta)
    return launched


@pytest.mark.slow
@pytest.mark.parametrize("numel", [124_439_808, 10**9])
@pytest.mark.parametrize(("name", "to_write", "to_merge"), [("modulo", 3, 2), ("int8", 2, 2)])
def test_the_launches_of_a_block_do_not_depend_on_its_size(kernels, name, to_write, to_merge, numel):
    """Meta tensors have no values, so a synchronization would fail."""
    flat = SimpleNamespace(vector=torch.empty(numel, device="meta"), parameter_size=numel)
    spec = VectorSpec(numel, blocks=8, compression=Compression(name), tensor_starts=tuple(range(0, numel, 999_983)))
    parts = [spec.part(block) for block in range(8)]
    copier = WeightCopier(flat, 0, CopyBackend(), parts, wire_format=spec.wire_format)
    message, counts = spec.wire_format.view(flat.vector, 3), []

    def merge():
        copier.merge(message, 0.5, 0, 3)
        if name == "modulo":
            copier.codec.compressors[3].range_statistics(flat.vector[parts[3]], with_sizes=True)

    copier.write(message, 3)  # creates the tables
    merge()
    for work in (lambda: copier.write(message, 3)), merge:
        kernels.clear()
        with CountingLink(rounds=1) as link:
            work()
        counts.append(len(kernels) + link.operations)
    assert counts == [to_write, to_merge]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sign", "int2", "int4", "int8", "modulo"])
def test_a_synchronous_exchange_with_kernels_stays_far_below_the_launch_queue(kernels, name):
    of_weights = name == "modulo"
    link = exchange_a_billion(name, Mix.uniform(16), of_weights)
    assert len(kernels) + link.operations <= 300


def with_more_shards(*arguments):
    shards._MAX_SHARDS = 64
    return StreamedWorker(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["sign", "modulo", "int8"])
@pytest.mark.in_ci("modulo")
def test_a_job_resumes_with_the_shards_of_its_checkpoint(team, tmp_path, compress):
    method, options = ("persyn", {}) if compress == "sign" else ("matrix", {"schedule": "complete"})
    options |= {"tau": 2, "overlap_steps": 2, "compress": compress}
    earlier = team(method, 3, options, worker=with_more_shards)
    earlier.ask("train", 5)
    expected = earlier.ask("save", tmp_path)
    resumed = team(method, 3, options, worker=StreamedWorker)
    assert not any(resumed.ask("resume", tmp_path))
    np.testing.assert_array_equal(resumed.ask("train", 9), expected)
