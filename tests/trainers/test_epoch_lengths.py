"""A worker that loads its data too late is left out of the epoch length only if that cannot change it."""

from contextlib import nullcontext
from functools import partial

import pytest

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import gather
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.shared_batches import gather_epoch_lengths
from gosgd.utils.checks import FailedCheckError


@pytest.mark.parametrize(("late_length", "has_own_shard"), [(10, False), (12, False), (10, True)])
def test_a_late_worker_is_left_out_only_if_it_has_the_same_data(late_length, has_own_shard, monkeypatch):
    monkeypatch.setattr("gosgd.trainers.shared_batches.gather", partial(gather, timeout_s=0))
    directory, stops = ShmDirectory.create(2, 2), pytest.raises(FailedCheckError, match="late_workers")

    def lengths(rank, length):
        batches = Batches(None, SamplerSpec(rank, 2, 0, sampling="once"), length, 4, is_indexed=True)
        return gather_epoch_lengths(
            Job(rank, 2, rank, directory, True), length, batches, has_own_shard, needs_all=False
        )

    try:
        with stops if has_own_shard else nullcontext():
            assert lengths(0, 10) == [10]
        if not has_own_shard:
            with stops if late_length != 10 else nullcontext():
                assert lengths(1, late_length) == [10]
    finally:
        directory.remove()
