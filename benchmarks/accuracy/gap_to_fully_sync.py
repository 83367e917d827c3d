"""Measures against the gap between gossip and fully_sync: accuracy of the consensus model on CIFAR-10.

All workers are simulated in one process, which also shows variants that gosgd does not implement. Every variant trains
the `cnn` with `qhm` on the same number of samples: M = 8 workers with batches of 16. `--results` makes a run resumable,
and several processes can share the file.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.common import command_line, paired_training, report
from gosgd.gossip.analysis.simulator import Settings, Turn
from gosgd.gossip.methods.gosgd_simulation import GossipSimulation, Message
from gosgd.gossip.queue.peer_selection import exponential
from gosgd.trainers import data as datasets
from gosgd.trainers import models
from gosgd.trainers.data.augmentation import Augment
from gosgd.trainers.data.base import Batches, Data
from gosgd.trainers.data.cifar import Cifar10Config
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.optim.learning_rate_schedule import CosineConfig
from gosgd.trainers.optim.learning_rate_schedule import build as build_schedule
from gosgd.trainers.optim.quasi_hyperbolic_momentum import QHM

WORKERS, BATCH_SIZE, STEPS = 8, 16, 700
PART = 4
"""Samples of each backward pass of the variant that measures the noise of its gradients."""
MOST_PARTS = 16
LIMITS = 0.25, 4.0
"""Smallest and largest factor on rho."""
SMOOTH = 0.95
AVERAGED = 0.99


class Variant(NamedTuple):
    """Settings that differ from the default: gossip with rho = 0.1.

    Attributes:
        synchronous: all workers apply the mean of their gradients.
        rho: messages per step.
        balanced: every batch has the class proportions of the data set.
        nu: share of the momentum in an update of `qhm`.
        sends_momentum: messages contain the momentum, which is averaged like the weights: the momentum then has the
            noise of several workers' gradients instead of one.
        follows_error: rho is proportional to the consensus error that the received messages show.
        follows_noise: the batch size is proportional to the measured noise of the gradients.
        at_consensus: gradients are computed at the consensus model, which no worker has: this shows how much of the gap
            is due to the distance between the workers.
    """

    synchronous: bool = False
    rho: float = 0.1
    balanced: bool = False
    nu: float = 15 / 16
    sends_momentum: bool = False
    follows_error: bool = False
    follows_noise: bool = False
    at_consensus: bool = False


VARIANTS = {
    "gossip": Variant(),
    "fully_sync": Variant(synchronous=True),
    "balanced": Variant(balanced=True),
    "fully_sync, balanced": Variant(synchronous=True, balanced=True),
    "rho 0.4": Variant(rho=0.4),
    "rho 0.4, balanced": Variant(rho=0.4, balanced=True),
    "rho 1": Variant(rho=1.0),
    "rho 1, balanced": Variant(rho=1.0, balanced=True),
    "rho 3": Variant(rho=3.0),
    "rho 7": Variant(rho=7.0),
    "rho 1, momentum in the messages": Variant(rho=1.0, sends_momentum=True),
    "rho by consensus error": Variant(follows_error=True),
    "batch size by noise": Variant(follows_noise=True),
    "momentum in the messages": Variant(sends_momentum=True),
    "nu 31/32": Variant(nu=31 / 32),
    "gradients at the consensus model": Variant(at_consensus=True),
}


def learning_rate(step: int, steps: int) -> float:
    """Factor on the learning rate: a cosine after a warm-up."""
    return build_schedule(CosineConfig(warmup=steps // 20))(step, steps)


class Workers(GossipSimulation):
    """Workers that train a model; only their weights, and with `sends_momentum` their momenta, are simulated state.

    Args:
        model: with the initial weights; it computes the gradients of all workers.
        steps: of each worker with a batch size of 16, which determines the number of samples.
    """

    def __init__(self, variant: Variant, model: nn.Module, data: Data, steps: int, seed: int) -> None:
        initial = parameters_to_vector(model.parameters()).detach()
        size = len(initial)
        settings = Settings(
            WORKERS, size * (1 + variant.sends_momentum), steps, delivery="queued", seed=seed, dtype=np.float32
        )
        super().__init__(0.0 if variant.synchronous else variant.rho, settings, exponential, proportional=True)
        self._variant, self._model, self._size = variant, model, size
        self._batches = [data.batches(rank=rank, world_size=WORKERS, seed=seed) for rank in range(WORKERS)]
        state = torch.from_numpy(self.weights[0])
        state[:, :size] = initial
        self._weights = nn.Parameter(state[:, :size])
        # The simulation has the weights of all workers in one array, which need not be contiguous.
        self._optimizer = QHM([{"params": [self._weights], "fused": False}], nu=variant.nu, weight_decay=1e-4)
        if variant.sends_momentum:
            self._optimizer.state[self._weights]["momentum_buffer"] = state[:, size:]
        self._rate = self._optimizer.param_groups[0]["lr"]
        self._samples, self._total = 0, steps * WORKERS * BATCH_SIZE
        self._parts = BATCH_SIZE // PART
        self._noise, self._distance = Relative(), Relative()

    def train(self) -> Iterator[Tensor]:
        """Make steps until all samples are used; yields the consensus model after each."""
        still = np.zeros((1, *self.weights.shape[1:]), np.float32)
        step = 0
        while self._samples < self._total:
            self.step(step, still)  # the optimizer changes the weights
            step += 1
            yield self.consensus()

    def before_update(self, turn: Turn) -> None:
        """Merge the received messages, and make a local step of every worker."""
        if self._variant.follows_error:
            self._rho = self._variant.rho * min(max(self._distance.value, LIMITS[0]), LIMITS[1])
        super().before_update(turn)
        points = self.consensus().expand_as(self._weights) if self._variant.at_consensus else self._weights.detach()
        gradients = torch.stack([self._gradient(*pair) for pair in zip(points, self._batches, strict=True)])
        samples = WORKERS * (self._parts * PART if self._variant.follows_noise else BATCH_SIZE)
        if self._variant.follows_noise:
            gradients = self.measure_noise(gradients)
        self._weights.grad = gradients.mean(0).expand_as(gradients) if self._variant.synchronous else gradients
        position = self._samples // (WORKERS * BATCH_SIZE)
        self._optimizer.param_groups[0]["lr"] = self._rate * learning_rate(position, self.settings.steps)
        self._optimizer.step()
        self._samples += samples

    def _gradient(self, weights: Tensor, batches: Batches) -> Tensor:
        """Gradient of a worker's next batch; with `follows_noise` [parts, D], one of each part of the batch."""
        vector_to_parameters(weights, self._model.parameters())
        found = []
        for _ in range(self._parts if self._variant.follows_noise else 1):
            x, y = next(batches)
            loss = cross_entropy(self._model(x.to(memory_format=torch.channels_last)), y)  # a fifth faster
            gradients = torch.autograd.grad(loss, [*self._model.parameters()])
            found.append(torch.cat([gradient.flatten() for gradient in gradients]))
        return torch.stack(found) if self._variant.follows_noise else found[0]

    def measure_noise(self, parts: Tensor) -> Tensor:
        """Set the next batch size by the noise of the parts [M, P, D] of the gradients; returns their means [M, D].

        The noise is the variance of a sample's gradient relative to the squared length of the mean gradient.
        """
        means, count = parts.mean(1), parts.shape[1]
        variance = PART * float((parts - means[:, None]).square().sum(2).mean()) * count / (count - 1)
        signal = float(means.mean(0).square().sum()) - variance / (WORKERS * count * PART)
        self._noise.add(variance / max(signal, 1e-3 * variance))
        self._parts = min(max(round(BATCH_SIZE / PART * self._noise.value), 2), MOST_PARTS)
        return means

    def merge(self, repeat: int, receiver: int, message: Message) -> None:
        """Merge a message, and measure its distance from the receiver's weights."""
        if self._variant.follows_error:
            gap = message.vector[: self._size] - self.weights[repeat, receiver, : self._size]
            self._distance.add(float(gap @ gap))
        super().merge(repeat, receiver, message)

    def consensus(self) -> Tensor:
        """Mean of the weights by mass, including those in messages."""
        masses, weights = [*self.shares[0]], [*self.weights[0]]
        for message in (message for inbox in self.inbox[0].values() for message in inbox):
            masses.append(message.shares)
            weights.append(message.vector)
        shares: NDArray[Any] = np.array(masses, np.float64) / sum(masses)
        total = sum(float(share) * vector[: self._size] for share, vector in zip(shares, weights, strict=True))
        return torch.from_numpy(np.asarray(total, np.float32))


class Relative:
    """Moving average of a quantity, relative to its mean since the start."""

    def __init__(self) -> None:
        self._recent, self._sum, self._count = 0.0, 0.0, 0

    def add(self, value: float) -> None:
        """Add a measurement."""
        self._sum, self._count = self._sum + value, self._count + 1
        self._recent += (value - self._recent) * max(1 - SMOOTH, 1 / self._count)

    @property
    def value(self) -> float:
        """1 before the first measurement."""
        return self._recent / (self._sum / self._count) if self._sum else 1.0


def trained(variant: Variant, root: str, seed: int, steps: int) -> dict[str, float]:
    """Train, and evaluate the consensus model and its moving average."""
    config = Cifar10Config(
        root=root,
        batch_size=PART if variant.follows_noise else BATCH_SIZE,
        balanced=variant.balanced,
        augment=Augment(crop=28, flip=True),
    )
    data = datasets.build(config)
    torch.manual_seed(seed)
    model = models.build(CnnConfig(), data.shape, data.classes)
    workers = Workers(variant, model, data, steps, seed)
    average, made = torch.zeros(0), 0
    for consensus in workers.train():
        average = average.lerp(consensus, 1 - AVERAGED) if made else consensus.clone()
        made += 1
    return {
        "accuracy": accuracy(model, consensus, data),
        "accuracy_of_average": accuracy(model, average, data),
        "steps_made": made,
        "messages_per_step": workers.sent / workers.events,
    }


def accuracy(model: nn.Module, weights: Tensor, data: Data) -> float:
    """Held-out accuracy."""
    vector_to_parameters(weights, model.parameters())
    with torch.no_grad():
        batches = ((x.to(memory_format=torch.channels_last), y) for x, y in data.test_batches())
        right = [(model(x).argmax(1) == y).float() for x, y in batches]
    return float(torch.cat(right).mean())


def show(found: dict[str, list[dict[str, float]]]) -> None:
    """Print the means over the seeds."""
    columns = {"accuracy": (100, 1), "accuracy_of_average": (100, 1), "steps_made": (1, 0), "messages_per_step": (1, 2)}
    lines = [
        [
            name,
            *(
                f"{scale * statistics.fmean(run[key] for run in runs):.{digits}f}"
                for key, (scale, digits) in columns.items()
            ),
        ]
        for name, runs in found.items()
    ]
    print(report.table(["variant", "accuracy, %", "moving average, %", "steps", "messages per step"], lines))


def main(arguments: list[str] | None = None) -> None:
    """Train, print, write."""
    parser = command_line.parser("accuracy.gap_to_fully_sync", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder of CIFAR-10 (%(default)s)")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS], metavar="NAME", help="(all)")
    paired_training.add_options(parser, seeds=1, steps=STEPS)
    given = parser.parse_args(arguments)
    torch.set_num_threads(1)
    machine = report.machine()
    print(report.describe(machine))
    if given.quick:
        given.seeds, given.steps = 1, 2
    found: dict[str, list[dict[str, float]]] = {}
    with command_line.mistakes(parser):
        known = paired_training.Results(given.results)
        for seed in range(given.seeds):
            for name in given.variants:
                key = {"variant": name, "seed": seed, "steps": given.steps}
                run = known.get(key, lambda: trained(VARIANTS[name], given.data_root, seed, given.steps))  # noqa: B023
                found.setdefault(name, []).append(run)
    show(found)
    report.finish(given, machine, found)


if __name__ == "__main__":
    report.run(main)
