"""Gossip with a fixed schedule in one process: a resumed job matches an uninterrupted job.

Resuming resets the push-sum weights and drops in-flight messages, so it is exact only if those weights are equal and
all messages are delivered. Workers therefore swap messages in pairs, and the job stops between two rounds.
"""

import random

import torch
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

from gosgd.configs import load
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue.mass import initial_masses
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers import data as datasets
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.selection import Checkpoints
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import build_initial_model, training_batches
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings.rng_state import seed_process

WORKERS = 4
CONFIG = """
name: small
seed: 3
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [16], dropout: 0.2}
optimizer: {name: adam, lr: 0.01}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 40}
"""


class TrainWorker:
    """One worker's trainer, message queue and random generator."""

    def __init__(self, run: RunConfig, data: datasets.base.Data, meeting: Meeting, rank: int, folder) -> None:
        device = torch.device("cpu")
        model = build_initial_model(run, data, device)
        self.flat, self.rank, self.step = FlatParameters(model), rank, 0
        batches = training_batches(run, data, WorkerId(rank, 0), WORKERS)
        self.local = SoloTrainer(run, model, batches, device)
        seed_process(run.seed, rank, 0, 0)
        self.generator = torch.get_rng_state()
        self.transport = InProcess(meeting, rank, self.flat.dimension, torch.float32, 4)
        mass = initial_masses(WORKERS)[rank]
        self.transport.words[control_block.INITIAL_MASS] = mass
        self.transport.words[control_block.STATE] = State.ACTIVE
        self.algorithm = push_sum(self.transport, mass, self.write, self.merge)
        self.queue = self.algorithm.queue
        self.checkpoints = Checkpoints(folder, rank)
        self.transport.appear()

    def train(self) -> None:
        torch.set_rng_state(self.generator)
        self.local.step_at(self.step)
        self.generator = torch.get_rng_state()
        self.step += 1

    def push(self, rank: int) -> None:
        peer = next(peer for peer in self.queue.peers if peer.member.rank == rank)
        assert self.algorithm.push(peer, self.algorithm.mass // 2, self.step)

    def write(self, slot, message_id) -> None:
        slot.copy_(self.flat.vector)

    def merge(self, slot, weight, step, message_id) -> None:
        self.flat.vector.lerp_(slot, weight)

    def save(self) -> None:
        torch.set_rng_state(self.generator)
        about = CheckpointMetadata(
            self.step, self.rank, WORKERS, 0, 0, "gosgd", "adam", self.flat.fingerprint, self.flat.dimension, {}
        )
        assert self.checkpoints.save(about, {"vector": self.flat.vector, "local": self.local.state.state_dict()})

    def load(self) -> None:
        found = self.checkpoints.newest()
        assert found is not None
        about, state = found
        assert about.worker == self.rank
        self.step = about.step
        self.flat.vector.copy_(state["vector"])
        self.local.state.load_state_dict(state["local"])
        self.generator = torch.get_rng_state()


def job(run: RunConfig, data, folder, schedule, resume: bool = False) -> list[torch.Tensor]:
    """Run a schedule of rounds, each a list of worker pairs, then save checkpoints and return the weights."""
    meeting = Meeting(WORKERS)
    trainees = [TrainWorker(run, data, meeting, rank, folder) for rank in range(WORKERS)]
    for one in trainees:
        one.algorithm.discover()
        if resume:
            one.load()
    for pairs in schedule:
        for one in trainees:
            one.train()
        for a, b in pairs:
            trainees[a].push(b)
            trainees[b].push(a)
        for one in trainees:
            one.algorithm.receive()
    assert [one.algorithm.mass for one in trainees] == initial_masses(WORKERS)
    for one in trainees:
        one.save()
    return [one.flat.vector for one in trainees]


def test_resume_with_fixed_gossip_schedule_is_bitwise_identical(tmp_path):
    (tmp_path / "small.yaml").write_text(CONFIG)
    run = load(tmp_path / "small.yaml", [], RunConfig).config
    data = datasets.build(run.data)
    generator = random.Random(0)
    schedule = []
    for _ in range(20):
        ranks = generator.sample(range(WORKERS), WORKERS)
        schedule.append([(ranks[0], ranks[1]), (ranks[2], ranks[3])][: generator.randrange(3)])
    whole = job(run, data, tmp_path / "whole", schedule)
    job(run, data, tmp_path / "parts", schedule[:9])
    parts = job(run, data, tmp_path / "parts", schedule[9:], resume=True)
    assert all(map(torch.equal, whole, parts))
    assert not torch.equal(whole[0], whole[1])
