"""A worker that trains a small network with batch normalization, and a reference implementation of Streaming DiLoCo."""

import copy
import time

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import gosgd
from gosgd.gossip.compression import shards


class Learner:
    """A model with per-rank data. With four blocks, the first block boundary falls inside the channels-last weight."""

    def __init__(self, rank, dtype=torch.float64, device="cpu", memory_format=torch.channels_last):
        torch.manual_seed(0)
        layers = nn.Conv2d(9, 13, 3), nn.Flatten(), nn.BatchNorm1d(13), nn.Tanh(), nn.Linear(13, 131)
        self.model = nn.Sequential(*layers).to(device, dtype, memory_format=memory_format)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.3, momentum=0.8)
        torch.manual_seed(1 + rank)
        self.inputs, self.targets = (torch.randn(5, 8, *shape).to(device, dtype) for shape in ((9, 3, 3), (131,)))

    def step(self, step):
        self.optimizer.zero_grad()
        (self.model(self.inputs[step % 5]) - self.targets[step % 5]).square().mean().backward()
        self.optimizer.step()

    def tensors(self):
        """Return flat views of the parameters followed by the buffers, with the elements of each in memory order."""
        tensors = [*self.model.parameters(), self.model[2].running_mean, self.model[2].running_var]
        return [tensor.detach().as_strided([tensor.numel()], [1]) for tensor in tensors]

    def weights(self):
        return torch.cat(self.tensors()).double().cpu().numpy()

    def load(self, weights):
        tensors = self.tensors()
        for tensor, part in zip(tensors, torch.tensor(weights).split(list(map(len, tensors))), strict=True):
            tensor.copy_(part)


BUFFERS = 26


class StreamedWorker(Learner):
    def __init__(self, method, rank, options, dtype=torch.float64, device="cpu", gpus=1, **model):
        shards._MIN_SHARD_NUMEL = 256
        if device != "cpu":
            torch.cuda.set_device(rank % gpus)
        super().__init__(rank, dtype, device, **model)
        self.rank, self.lines, self.observed_bytes = rank, [], 0
        options = {"allow": ["low_precision_weights"]} | options
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.show = self.lines.append
        self.exchange.snapshots.publish_regularly(False)
        send = dist.batch_isend_irecv

        def count_and_send(operations):
            self.observed_bytes += sum(one.tensor.nbytes for one in operations if one.op is dist.isend)
            return send(operations)

        dist.batch_isend_irecv = count_and_send

    def start(self):
        self.exchange.start()

    def train(self, steps, jitter_s=0.0, record=True):
        history = []
        for _ in range(steps):
            time.sleep(jitter_s * ((self.exchange.steps + self.rank) % 3))
            self.step(self.exchange.steps)
            if record:
                history.append(self.weights())
        return np.array(history)

    def drift(self, steps, size, seed=0):
        """Add Gaussian updates to the parameters instead of training. Return the sum of the updates."""
        if not self.exchange.steps:
            self.start()
        self.exchange.job.checks.allow(["loaded_weights"])  # these writes stand for training
        updates = size * np.random.default_rng([seed, self.rank]).normal(size=(steps, len(self.weights())))
        updates[:, -BUFFERS:] = 0
        for update in updates:
            self.load(self.weights() + update)
            self.exchange.step()
        return updates.sum(0)

    def save(self, folder):
        state = [*copy.deepcopy([self.model.state_dict(), self.optimizer.state_dict()]), self.exchange.state_dict()]
        steps = self.exchange.steps
        history = self.train(9)  # train before saving, to check that the exchange's state dict is a copy
        torch.save([steps, *state], folder / str(self.rank))
        return history

    def resume(self, folder):
        steps, *states = torch.load(folder / str(self.rank))
        for owner, state in zip((self.model, self.optimizer, self.exchange), states, strict=True):
            owner.load_state_dict(state)
        self.exchange.start(steps)
        return self.lines

    def stats(self):
        stats = self.exchange.stats()
        self.exchange.state_dict()  # waits for the background transfers
        return stats | {"observed_bytes": self.observed_bytes, "lines": self.lines}

    def counted_bytes(self):
        """Return the total bytes sent and the sum of the per-peer counts, without waiting for background transfers."""
        return self.exchange.counter.sent_bytes(), sum(self.exchange.job.clock.recorder.sent_bytes.values())

    def close(self):
        self.exchange.close()
        return self.weights()


def block_numbers(blocks):
    """Return each weight's block index. The flat vector pads each float64 tensor to a multiple of eight elements."""
    positions, end = [], 0
    for tensor in Learner(0).tensors():
        positions.extend(range(end, end + len(tensor)))
        end += -(-len(tensor) // 8) * 8
    return np.searchsorted([end * block // blocks for block in range(1, blocks)], positions, side="right")


def streaming_diloco(
    learners, block_of, buffers, steps, tau, overlap_steps=0, outer_lr=0.7, outer_momentum=0.3, alpha=None, phase=0
):
    """Yield the local and the global weights after each step. To get torchft's schedule, set `phase=overlap_steps`."""
    blocks = block_of.max() + 1
    is_buffer = np.arange(len(block_of)) >= len(block_of) - buffers
    shared, momentum, in_flight = learners[0].weights(), np.zeros(len(block_of)), {}

    def finish(step, local):
        if step not in in_flight:
            return
        block, snapshot = in_flight.pop(step)
        mine, mean = (block_of == block) & ~is_buffer, snapshot.mean(0)
        gradient = (shared - mean)[mine]
        momentum[mine] = outer_momentum * momentum[mine] + gradient
        shared[mine] -= outer_lr * (gradient + outer_momentum * momentum[mine])
        merged = shared + local - snapshot if alpha is None else alpha * local + (1 - alpha) * shared
        statistics = np.clip(local + mean - snapshot, np.minimum(local, mean), np.maximum(local, mean))
        local[:, block_of == block] = np.where(is_buffer, statistics, merged)[:, block_of == block]

    for step in range(1, steps + 1):
        for learner in learners:
            learner.step(step - 1)
        local = np.array([learner.weights() for learner in learners])
        finish(step, local)
        for block in range(blocks):
            if (step + phase + (blocks - 1 - block) * tau // blocks) % tau == 0:
                in_flight[step + overlap_steps] = block, local.copy()
        finish(step, local)
        for learner, weights in zip(learners, local, strict=True):
            learner.load(weights)
        yield local, shared.copy()
