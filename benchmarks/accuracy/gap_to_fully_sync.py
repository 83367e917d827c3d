"""How rho and balanced batches change the gap between gossip and fully_sync on CIFAR-10.

All workers are simulated in one process, so that one variant can compute its gradients at the consensus model, which
no real worker has. Every variant trains the `cnn` with `qhm`, with eight workers and batches of 16. `--results` makes
a run resumable, and several processes can share the file.
"""

import statistics
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.common import command_line, paired_training, report
from gosgd.gossip.analysis.simulator import ActiveWorkers, ConsensusSimConfig
from gosgd.gossip.methods.gosgd.consensus_simulation import GossipSimulation
from gosgd.gossip.methods.gosgd.peer_selection import exponential
from gosgd.trainers import data as datasets
from gosgd.trainers import models
from gosgd.trainers.data.augmentation import Augment
from gosgd.trainers.data.base import Batches, Data
from gosgd.trainers.data.images.cifar import Cifar10Config
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.optim.learning_rate_schedule import CosineConfig
from gosgd.trainers.optim.learning_rate_schedule import build as build_schedule
from gosgd.trainers.optim.quasi_hyperbolic_momentum import QHM

WORKERS = 8
BATCH_SIZE = 16
STEPS = 700
NU = 15 / 16


class Variant(NamedTuple):
    """Settings that differ from the default: gossip with rho = 0.1.

    Attributes:
        synchronous: all workers apply the mean of their gradients.
        rho: messages per step.
        balanced: every batch has the class proportions of the data set.
        at_consensus: gradients are computed at the consensus model, which no worker has: this shows how much of the gap
            is due to the distance between the workers.
    """

    synchronous: bool = False
    rho: float = 0.1
    balanced: bool = False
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
    "gradients at the consensus model": Variant(at_consensus=True),
}


def learning_rate(step: int, steps: int) -> float:
    """Factor on the learning rate: a cosine after a warm-up."""
    return build_schedule(CosineConfig(warmup=steps // 20))(step, steps)


class Workers(GossipSimulation):
    """Simulated workers that train a model. The simulation holds their weights and exchanges them.

    Args:
        model: has the initial weights, and computes the gradients of all workers.
        steps: number of steps that each worker makes.
    """

    def __init__(self, variant: Variant, model: nn.Module, data: Data, steps: int, seed: int) -> None:
        initial = parameters_to_vector(model.parameters()).detach()
        settings = ConsensusSimConfig(WORKERS, len(initial), steps, delivery="queued", seed=seed, dtype=np.float32)
        rho = 0.0 if variant.synchronous else variant.rho
        super().__init__(rho, settings, exponential, proportional=True)
        self._variant = variant
        self._model = model
        self._batches = [data.batches(rank=rank, world_size=WORKERS, seed=seed) for rank in range(WORKERS)]
        weights = torch.from_numpy(self.weights[0])
        weights[:] = initial
        self._weights = nn.Parameter(weights)
        # The simulation has the weights of all workers in one array, which need not be contiguous.
        self._optimizer = QHM([{"params": [self._weights], "fused": False}], nu=NU, weight_decay=1e-4)
        self._rate = self._optimizer.param_groups[0]["lr"]
        self._steps_made = 0

    def train(self) -> Tensor:
        """Make all steps and return the consensus model."""
        # The optimizer changes the weights, so the simulation adds no updates of its own.
        no_updates = np.zeros((1, *self.weights.shape[1:]), np.float32)
        for step in range(self.settings.steps):
            self.step(step, no_updates)
        return self.consensus()

    def before_update(self, turn: ActiveWorkers) -> None:
        """Merge the received messages, and make a local step of every worker."""
        super().before_update(turn)
        points = self._weights.detach()
        if self._variant.at_consensus:
            points = self.consensus().expand_as(points)
        gradients = torch.stack([self._gradient(*pair) for pair in zip(points, self._batches, strict=True)])
        if self._variant.synchronous:
            gradients = gradients.mean(0).expand_as(gradients)
        self._weights.grad = gradients
        self._optimizer.param_groups[0]["lr"] = self._rate * learning_rate(self._steps_made, self.settings.steps)
        self._optimizer.step()
        self._steps_made += 1

    def _gradient(self, weights: Tensor, batches: Batches) -> Tensor:
        """Compute the gradient of a worker's next batch at the given weights."""
        vector_to_parameters(weights, self._model.parameters())
        x, y = next(batches)
        loss = cross_entropy(self._model(x.to(memory_format=torch.channels_last)), y)  # a fifth faster
        gradients = torch.autograd.grad(loss, [*self._model.parameters()])
        return torch.cat([gradient.flatten() for gradient in gradients])

    def consensus(self) -> Tensor:
        """Mean of the weights by mass, including those in messages."""
        masses, weights = [*self.shares[0]], [*self.weights[0]]
        for message in (message for inbox in self.inbox[0].values() for message in inbox):
            masses.append(message.shares)
            weights.append(message.vector)
        shares: NDArray[Any] = np.array(masses, np.float64) / sum(masses)
        total = sum(float(share) * vector for share, vector in zip(shares, weights, strict=True))
        return torch.from_numpy(np.asarray(total, np.float32))


def trained(variant: Variant, root: str, seed: int, steps: int) -> dict[str, float]:
    """Train, and evaluate the consensus model."""
    config = Cifar10Config(
        root=root,
        batch_size=BATCH_SIZE,
        balanced=variant.balanced,
        augment=Augment(crop=28, flip=True),
    )
    data = datasets.build(config)
    torch.manual_seed(seed)
    model = models.build(CnnConfig(), data.shape, data.classes)
    workers = Workers(variant, model, data, steps, seed)
    consensus = workers.train()
    return {
        "accuracy": accuracy(model, consensus, data),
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
    rows = []
    for name, runs in found.items():
        percent = 100 * statistics.fmean(run["accuracy"] for run in runs)
        messages = statistics.fmean(run["messages_per_step"] for run in runs)
        rows.append([name, f"{percent:.1f}", f"{messages:.2f}"])
    print(report.table(["variant", "accuracy, %", "messages per step"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.gap_to_fully_sync", __doc__)
    parser.add_argument("--data-root", default="data", metavar="DIR", help="folder of CIFAR-10 (%(default)s)")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS], metavar="NAME", help="(all)")
    paired_training.add_options(parser, seeds=1, steps=STEPS)
    given = parser.parse_args(arguments)
    torch.set_num_threads(1)
    machine = report.machine()
    print(report.describe(machine))
    if given.quick:
        given.seeds = 1
        given.steps = 2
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
