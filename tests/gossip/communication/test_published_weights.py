"""Published weights are complete, labelled with their step, and readable after the publishing worker has exited."""

import re
from pathlib import Path

import pytest
import torch
from support.fast_writer import FastWriter
from support.remote_objects import in_new_process, reaped

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.published_weights import PublishedWeights, Publisher, consensus_of
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


@pytest.fixture
def directory():
    job = ShmDirectory.create(2, 2)
    yield job
    job.remove()


@pytest.fixture
def reader(directory):
    def make(dimension: int) -> Publisher:
        members.append(SharedMemory(directory, 1, VectorSpec(dimension)))
        return Publisher(members[-1])

    members: list[SharedMemory] = []
    yield make
    for member in members:
        member.close()


@pytest.mark.parametrize("dimension", [1000, 300_000])
def test_reader_never_sees_partially_written_weights(directory, reader, dimension):
    publisher = reader(dimension)
    with reaped([in_new_process(FastWriter, str(directory.path), 0, dimension)]) as (writer,):
        writer.answer()
        seen, written = [], 0
        while written <= 100 or len({step for step, *_ in seen}) <= 10:
            writer.begin("write", 0.5)
            while not writer.answered():
                found = publisher.read(WorkerId(0, 0), attempts=100)
                if found is not None:
                    seen.append((found.step, float(found.vector.min()), float(found.vector.max()), found.mass))
            written = writer.answer()
    assert [one for one in seen if not one[1] == one[2] == one[0]] == []
    assert all(mass == 3 * (step - 1) for step, _, _, mass in seen)
    assert [step for step, *_ in seen] == sorted(step for step, *_ in seen)


def test_published_weights_stay_readable_after_writer_exits(directory, reader):
    publisher = reader(10)
    with reaped([in_new_process(FastWriter, str(directory.path), 0, 10)]) as (writer,):
        writer.answer()
        assert publisher.read(WorkerId(0, 0)) is None
        writer.ask("write_one", 7)
    found = publisher.read(WorkerId(0, 0))
    assert found is not None
    assert (found.step, found.mass) == (1, 7)
    assert torch.equal(found.vector, torch.ones(10))


def test_published_snapshot_does_not_alias_live_weights(directory, reader):
    publisher = reader(4)
    weights = torch.ones(4)
    publisher.publish(weights, 5)
    weights.zero_()
    found = publisher.read(WorkerId(1, 0))
    assert found is not None
    assert torch.equal(found.vector, torch.ones(4))


def test_published_blocks_stay_intact_while_next_version_is_written(directory):
    member = SharedMemory(directory, 1, VectorSpec(10, blocks=3))
    publisher, weights = Publisher(member), torch.arange(10.0)
    for step in range(1, 6):
        publisher.publish(weights * step, step, [7, 8, 9])
        found = publisher.read(member.me)
        assert found is not None
        assert torch.equal(found.vector, weights * step)
    first, last = publisher.newest(member.me, 0), publisher.newest(member.me, 2)
    member.words[control_block.PUBLISH_STARTED] += (
        2  # as if block 0 of the next version were complete and block 1 were being written
    )
    assert first is not None and not first.intact()
    assert last is not None and last.intact()
    assert (first.mass, last.mass) == (7, 9), "every block has its own"
    member.close()


def shared_pages() -> int:
    """Return this process's resident shared memory in KiB."""
    found = re.search(r"RssShmem:\s*(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1])


def test_a_reader_of_one_block_does_not_load_the_others(directory):
    """An evaluation reads a worker's 8 blocks one by one, and would otherwise page in all weights nine times."""
    size = 1 << 22
    member = SharedMemory(directory, 1, VectorSpec(size, blocks=8))
    publisher = Publisher(member)
    publisher.publish(torch.ones(size), 1)
    before = shared_pages()
    found = publisher.newest(member.me)
    assert found is not None and float(found.vector.sum()) == size / 8
    assert shared_pages() - before < size * 4 / 1024 / 2
    member.close()


def test_read_returns_none_if_worker_never_published(reader):
    assert reader(4).read(WorkerId(0, 0)) is None


def published(value: float, mass: int) -> PublishedWeights:
    return PublishedWeights(WorkerId(0, 0), torch.full((3,), float(value)), 1, mass)


def test_consensus_is_push_sum_mass_weighted_mean_or_plain_mean_at_zero_mass():
    assert consensus_of([published(1, 3 << 60), published(5, 1 << 60)]).tolist() == [2, 2, 2]
    assert consensus_of([published(1, 0), published(5, 0)]).tolist() == [3, 3, 3]
    assert consensus_of([published(1, 5), published(9, 0)]).tolist() == [1, 1, 1]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_averaging_identical_16_bit_weights_is_exact(dtype):
    weights = torch.linspace(-3, 3, 1000).to(dtype)
    found = consensus_of([PublishedWeights(WorkerId(rank, 0), weights, 1, 0) for rank in range(7)])
    assert found.dtype == dtype
    assert torch.equal(found, weights)
