"""The arithmetic of pushing, merging, joining and leaving, against exact fractions."""

import random
from fractions import Fraction

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.gosgd.peer_selection import uniform
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget, RandomPushes


class Worker:
    """A worker with a single weight, which pushes after every step."""

    def __init__(self, meeting, rank, mass, weight, joins=False):
        transport = InProcess(meeting, rank, 1, torch.float64)
        self.weight, self.coefficients = weight, []
        self.algorithm = push_sum(transport, mass, self.write, self.merge)
        self.queue = self.algorithm.queue
        self.algorithm.policy = RandomPushes(self.queue, 1.0, random.Random(rank), ByteBudget(None, 1), uniform)
        transport.status.become_joining() if joins else transport.status.become_active()
        transport.appear()

    def write(self, slot, message_id):
        slot[0] = self.weight

    def merge(self, slot, a, step, message_id):
        self.coefficients.append(a)
        self.weight = (1 - a) * self.weight + a * float(slot[0])


def start(masses, capacity=None):
    meeting = Meeting(capacity or len(masses))
    workers = [Worker(meeting, rank, mass, float(rank + 1)) for rank, mass in enumerate(masses)]
    for worker in workers:
        worker.algorithm.discover()
    return meeting, workers


masses = st.integers(0, TOTAL_MASS // 2)


@given(masses, masses)
@example(0, 5)
@example(1, 5)
@example(7, 0)
def test_a_push_moves_half_of_the_mass_and_a_merge_weights_by_mass(sender_mass, receiver_mass):
    _, (sender, receiver) = start([sender_mass, receiver_mass])
    sender.algorithm.step(1)
    receiver.algorithm.receive()
    share = receiver.algorithm.mass - receiver_mass
    kept = sender.algorithm.mass - sender.queue.status.minted_mass
    assert kept + share == sender_mass and kept - share in (0, 1)
    expected = [float(Fraction(share, receiver_mass + share))] if share else []
    assert receiver.coefficients == expected
    assert sender.weight == 1.0


@given(st.lists(st.integers(0, 2), max_size=15))
def test_the_last_worker_has_the_initial_weighted_mean_after_any_steps_and_a_join(turns):
    meeting, workers = start([TOTAL_MASS // 4, 3 * TOTAL_MASS // 4], capacity=3)
    workers.append(Worker(meeting, 2, 0, 1e9, joins=True))
    for rank in (0, 2):
        workers[rank].algorithm.poll(0)
    assert workers[2].weight == 1.0
    for step, rank in enumerate(turns):
        workers[rank].algorithm.step(step)
    is_last = {}
    for worker in 10 * workers:
        if is_last.get(worker) is None:
            is_last[worker] = worker.algorithm.try_to_leave(len(turns))
    assert sorted(is_last.values()) == [False, False, True]
    last = max(workers, key=is_last.get)
    assert last.algorithm.mass == TOTAL_MASS
    assert last.weight == pytest.approx(1 / 4 * 1.0 + 3 / 4 * 2.0, rel=1e-12)
