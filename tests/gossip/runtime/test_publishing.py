"""An average contains one whole snapshot of each worker, even if workers publish while it is computed."""

import itertools

import pytest
import torch

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.runtime.consensus import publishing
from gosgd.gossip.weights.flat_parameters import FlatParameters

SIZE, BLOCKS = 192, 3


class Worker(publishing.Publishing):
    def __init__(self, directory, rank):
        self.flat = FlatParameters(torch.nn.Linear(SIZE, 1, bias=False))
        self.transport = SharedMemory(directory, rank, VectorSpec(self.flat.dimension, blocks=BLOCKS))
        self.transport.appear()
        super().__init__(self.transport, JobView(self.transport, directory), self.flat)

    def publish_step(self, step, blocks=BLOCKS):
        self.flat.vector.fill_(step)
        self.transport.status.set_steps(step, step)
        self.transport.status.set_sent_bytes(100 * step)
        self.publish(step, step, [1] * blocks)


@pytest.fixture
def workers():
    directory = ShmDirectory.create(2, 2)
    pair = [Worker(directory, rank) for rank in range(2)]
    for step, worker in enumerate(pair):
        worker.publish_step(step)
    yield pair
    for worker in pair:
        worker.transport.close()
    directory.remove()


def publish_during_reads(monkeypatch, writer, reads):
    """Make `writer` publish just before the block averages whose indices are in `reads`. Retries count as well."""
    average, counter = publishing.consensus_of, itertools.count()

    def disturbed(versions):
        if (number := next(counter)) in reads:
            writer.publish_step(2 + number)
        return average(versions)

    monkeypatch.setattr(publishing, "consensus_of", disturbed)


def assert_one_snapshot(reader):
    vector, error, (_, step) = reader.consensus(reader.published, None)
    assert vector.unique().tolist() == [step / 2]
    assert error == SIZE * step**2 / 2
    assert [source.sent_bytes for source in reader.sources] == [0, 100 * step]
    assert not reader.lacks_workers()


@pytest.mark.parametrize("reads", [[0], [1], [2], range(1000)], ids=str)
def test_weights_error_step_and_bytes_belong_to_one_snapshot(workers, monkeypatch, reads):
    reader, writer = workers
    publish_during_reads(monkeypatch, writer, reads)
    assert_one_snapshot(reader)


def test_the_mean_for_custom_loops_has_one_snapshot(workers, monkeypatch):
    reader, writer = workers
    publish_during_reads(monkeypatch, writer, [1])
    assert reader.mean(reader.published).unique().tolist() == [1.5]


def test_snapshots_are_not_copied_if_memory_is_scarce(workers, monkeypatch):
    reader, writer = workers
    monkeypatch.setattr(publishing, "available_memory", lambda: 2 * reader.flat.vector.nbytes)
    publish_during_reads(monkeypatch, writer, [1])
    assert_one_snapshot(reader)
    publish_during_reads(monkeypatch, writer, range(1000))
    assert reader.consensus(reader.published, None) is None


def test_a_worker_that_stalls_while_it_publishes_is_left_out(workers, monkeypatch):
    reader, writer = workers
    monkeypatch.setattr(publishing, "_WRITE_TIMEOUT_S", 0.01, raising=False)
    writer.publish_step(2, blocks=2)
    assert reader.consensus(reader.published, None).vector.unique().tolist() == [0]
    assert reader.lacks_workers()


def test_an_earlier_snapshot_does_not_count_as_a_workers_last_weights(workers):
    reader, writer = workers
    writer.transport.status.set_steps(2, 2)
    assert_one_snapshot(reader)
    assert reader.lacks_workers(at_last_step=True)
