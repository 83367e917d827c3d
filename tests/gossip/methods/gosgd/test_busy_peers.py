"""A peer that stops reading ties up none of its senders' message buffers, but a straggler gets the buffers it needs."""

import random

import pytest
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import chooser
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget
from gosgd.gossip.methods.gosgd.streaming import StreamingPushes

BLOCKS, WORKERS, SLOTS = 8, 4, 4


class Job:
    def __init__(self, rho=0.125, peers="exponential", **options):
        meeting = Meeting(WORKERS, BLOCKS)
        self.workers, self.merges = [], [0] * WORKERS
        for rank in range(WORKERS):
            transport = InProcess(meeting, rank, 1, slots=SLOTS)
            worker = push_sum(transport, TOTAL_MASS // WORKERS, merge=self.merge, **options)
            transport.status.become_active()
            transport.appear()
            self.workers.append(worker)
            worker.policy = StreamingPushes(worker.queue, rho, random.Random(rank), ByteBudget(None, 1), chooser(peers))
        for worker in self.workers:
            worker.discover()

    def merge(self, slot, weight, step, message):
        self.merges[message.receiver.rank] += 1

    def train(self, steps, slowdown=1):
        """Return the number of merged blocks per rank. Worker 0 is `slowdown` times slower, or idle if that is 0."""
        self.merges = [0] * WORKERS
        for turn in range(1, steps + 1):
            for rank, worker in enumerate(self.workers):
                if rank or (slowdown and turn % slowdown == 0):
                    step = worker.queue.status.step + (not worker.queue.status.finished)
                    worker.queue.status.set_steps(step, step)
                    worker.step(step)
        return self.merges

    def slots(self):
        return max(worker.queue.transport.slots() for worker in self.workers[1:])


@pytest.mark.parametrize("peers", ["exponential", "ring"])
@pytest.mark.parametrize("pause", [20, 200])
def test_repeated_pauses_of_a_peer_cost_no_buffers_and_no_mass(peers, pause):
    job = Job(peers=peers)
    for _ in range(3):
        assert job.train(20)[0] > 10
        assert sum(job.train(pause, slowdown=0)) > pause, "the others go on gossiping"
    job.train(20)
    assert job.slots() == SLOTS
    for worker in job.workers:
        worker.receive()
    assert sum(worker.mass for worker in job.workers) == TOTAL_MASS


def test_a_peer_that_takes_single_steps_between_long_pauses_costs_no_buffers():
    job = Job()
    assert job.train(200, slowdown=25)[0] > 0
    assert job.slots() == SLOTS


def test_a_finished_worker_adds_no_buffers_for_a_busy_peer():
    job = Job()
    job.workers[3].queue.status.set_stop_reason(StopReason.ALL_STEPS_DONE)
    job.train(100, slowdown=0)
    assert job.slots() == SLOTS


def test_a_straggler_receives_as_much_as_the_others():
    job = Job(rho=0.25, peers="ring")
    job.train(60, slowdown=5)
    assert job.train(100, slowdown=5) == pytest.approx([0.25 * BLOCKS * (3 * 100 + 20) / WORKERS] * WORKERS, rel=0.05)
    assert job.slots() > SLOTS


def test_stragglers_add_buffers_only_up_to_the_limit():
    job = Job(rho=0.25, peers="ring", slot_limit=6)
    job.train(100, slowdown=5)
    assert job.slots() == 6


def test_a_leaving_worker_hands_over_all_blocks_through_the_buffers_that_it_has():
    job = Job()
    while job.workers[1].try_to_leave(0) is None:
        job.workers[0].receive()
    assert (job.workers[0].mass, job.slots()) == (TOTAL_MASS // 2, SLOTS)


@pytest.mark.parametrize(("rho", "first_gb", "most_gb"), [(0.1, 2, 8), (1, 8, 12), ("auto", 4, 4)])
def test_documented_buffer_sizes_for_a_billion_parameters(rho, first_gb, most_gb):
    options, parameters = GoSGDConfig(rho=rho), 10**9
    slots, block_gb = options.message_slots(parameters), 4 / options.blocks_of(parameters)
    assert (slots * block_gb, options.slot_limit(parameters, slots) * block_gb) == (first_gb, most_gb)
