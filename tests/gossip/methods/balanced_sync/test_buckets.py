"""A gradient bucket is reused only if nothing else can read or write it."""

import weakref

import pytest
import torch

from gosgd.gossip.methods.balanced_sync.buckets import Buckets
from gosgd.gossip.methods.balanced_sync.group import QuorumGroup


class RecordingGroup(QuorumGroup):
    """A single-worker process group that records the tensors passed to its all-reduce."""

    def __init__(self):
        super().__init__(rank=0, size=1, peers=None, timeout_s=1)
        self.summed = []

    def begin_sum(self, tensor):
        self.summed.append(tensor)
        return super().begin_sum(tensor)


@pytest.fixture
def buckets():
    return Buckets([torch.zeros(8, requires_grad=True)], lambda: None)


def send(buckets, value):
    group = RecordingGroup()
    buckets.parameters[0].grad = torch.full((8,), value)
    buckets.send_remaining_buckets(group)
    return group.summed[0]


def deliver(buckets):
    buckets.wait()
    buckets.deliver([True], divisor=1)
    return buckets.parameters[0].grad


def test_bucket_memory_is_reused_after_all_reduce_completes(buckets):
    first = weakref.ref(send(buckets, 1.0))
    deliver(buckets)
    assert send(buckets, 2.0) is first()
    assert deliver(buckets).tolist() == [2.0] * 8


@pytest.mark.parametrize("keep", [lambda one: one, torch.Tensor.detach, torch.Tensor.numpy, lambda one: one[2:]])
def test_gradient_retained_by_user_is_not_overwritten(buckets, keep):
    send(buckets, 1.0)
    kept = keep(deliver(buckets))
    send(buckets, 2.0)
    assert set(deliver(buckets).tolist()) == {2.0}
    assert set(kept.tolist()) == {1.0}


def test_a_gradient_that_was_shared_with_other_processes_is_not_overwritten(buckets):
    first = send(buckets, 1.0)
    deliver(buckets).share_memory_()
    send(buckets, 2.0)
    assert first[:8].tolist() == [1.0] * 8


def test_aborted_all_reduce_cannot_corrupt_next_one(buckets):
    send(buckets, 1.0)
    deliver(buckets)
    given_up = send(buckets, 2.0)
    buckets.discard_reductions()
    send(buckets, 3.0)
    given_up.fill_(-1)
    assert deliver(buckets).tolist() == [3.0] * 8
