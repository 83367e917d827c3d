"""Streaming DiLoCo (Douillard et al. 2025) with updates in 8 bits, whose all-reduce overlaps the next steps.

torchft has this method, but rounds with kernels for GPUs. This is its rule with one change in its favour: a worker
keeps the steps that it has made during an all-reduce, which torchft discards or mixes with the result.

The engine `isoloco` makes the mean of each hidden matrix orthogonal, as IsoLoCo (arXiv 2607.03011) does. It has the
scale that `async_diloco` has, and like it applies the outer rate and momentum to these matrices only.
"""

from __future__ import annotations

import itertools
from concurrent.futures import Future, ThreadPoolExecutor

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.common.simulated_gpu import SimulatedGpu
from benchmarks.time_to_loss.language_model import Replica
from benchmarks.time_to_loss.simulated_ddp import all_reduce_s
from benchmarks.time_to_loss.stopwatch import Stopwatch
from benchmarks.time_to_loss.trial import Outcome, Trial
from gosgd.gossip.methods.async_diloco.outer_step import make_orthogonal
from gosgd.gossip.methods.async_diloco.packets import Matrix
from gosgd.gossip.weights.hidden_matrices import hidden_weights

_ROW = 256
"""Values that share a scale."""


def pack(values: Tensor, workers: int) -> Tensor:
    """Round a vector to 8 bits, in equally many rows for each worker. A row ends with its float32 scale."""
    rows = functional.pad(values, (0, -len(values) % (_ROW * workers))).view(-1, _ROW)
    scales = rows.abs().amax(1, keepdim=True).clamp_min(1e-20) / 127
    return torch.cat([(rows / scales).round().to(torch.int8), scales.view(torch.int8)], dim=1)


def unpack(rows: Tensor) -> Tensor:
    """Return the vector of `pack`, with zeros at its end."""
    return (rows[:, :_ROW] * rows[:, _ROW:].contiguous().view(torch.float32)).flatten()


class Fragments:
    """The outer optimizer of one worker. The options are `period`, `fragments`, `outer_lr` and `outer_momentum`.

    Attributes:
        weights: of the worker's model, whose parameters are views of it.
    """

    def __init__(self, trial: Trial, replica: Replica) -> None:
        self._options = trial.options
        self.weights = parameters_to_vector(replica.model.parameters()).detach()
        vector_to_parameters(self.weights, replica.model.parameters())
        self._base = self.weights.clone()
        self._velocity = torch.zeros_like(self.weights)
        count = trial.options["fragments"]
        whole_rows = _ROW * trial.workers
        ends = [whole_rows * round(len(self.weights) * index / count / whole_rows) for index in range(count)]
        self._matrices: list[Matrix] = []
        if trial.engine == "isoloco":
            parameters = dict(replica.model.named_parameters())
            starts = dict(
                zip(parameters, itertools.accumulate(map(torch.numel, parameters.values()), initial=0), strict=False)
            )
            self._matrices = [Matrix(starts[name], *one.shape) for name, one in hidden_weights(replica.model).items()]
            ends = [min(starts.values(), key=lambda start: abs(start - end)) for end in ends]
            ends = sorted(set(ends))
        self._parts = [slice(start, stop) for start, stop in zip(ends, [*ends[1:], None], strict=True)]
        self._begun = 0
        self._sent = torch.empty(0)

    def is_due(self, step: int) -> bool:
        """Return whether the all-reduce of the next fragment begins after a step."""
        return bool((step + 1) * len(self._parts) % self._options["period"] < len(self._parts))

    def begin(self) -> Tensor:
        """Return the change of the next fragment since its last outer step."""
        part = self._parts[self._begun % len(self._parts)]
        self._begun += 1
        self._sent = self.weights[part] - self._base[part]
        return self._sent

    def finish(self, mean: Tensor) -> None:
        """Make the outer step with Nesterov momentum, given the mean of the workers' results of `begin`."""
        part = self._parts[(self._begun - 1) % len(self._parts)]
        mean = mean[: len(self._sent)]
        if self._matrices:
            outer_step = mean.clone()
            for matrix in self._matrices:
                if 0 <= matrix.start - part.start < len(mean):
                    change = matrix._replace(start=matrix.start - part.start).of(outer_step)
                    make_orthogonal(change)
                    change.copy_(self._outer_step(change, matrix.of(self._velocity)))
        else:
            outer_step = self._outer_step(mean, self._velocity[part])
        self._base[part] += outer_step
        self.weights[part] += outer_step - self._sent

    def _outer_step(self, mean: Tensor, velocity: Tensor) -> Tensor:
        momentum: float = self._options["outer_momentum"]
        outer_lr: float = self._options["outer_lr"]
        return outer_lr * (mean + momentum * velocity.mul_(momentum).add_(mean))


def simulate(trial: Trial) -> Outcome:
    """Train all workers in turn. They wait for the slowest one, and if the link is slower than the fragments.

    Kills cost nothing: neither time, nor samples, nor the transfer of the weights.
    """
    replicas = [Replica(trial, rank) for rank in range(trial.workers)]
    workers = [Fragments(trial, replica) for replica in replicas]
    mean = None
    carried_s = 0.0
    for step in range(trial.steps):
        for replica in replicas:
            replica.backward()
            replica.update(step)
        if workers[0].is_due(step):
            if mean is not None:
                carried_s += all_reduce_s(trial, mean.nbytes)
                for worker in workers:
                    worker.finish(unpack(mean))
            changes = [unpack(pack(worker.begin(), trial.workers)) for worker in workers]
            mean = pack(torch.stack(changes).mean(0), trial.workers)
    workers[0].weights.copy_(torch.stack([worker.weights for worker in workers]).mean(0))
    computed_s = trial.steps * trial.step_s * max(trial.conditions.slowness)
    return Outcome(replicas[0].held_out_loss(), max(carried_s, computed_s))


def _all_reduce(change: Tensor) -> Tensor:
    """Return the mean over the workers. As in torchft, each worker averages one part and sends it to all."""
    workers = dist.get_world_size()
    rows = pack(change, workers)
    received = torch.empty_like(rows)
    dist.all_to_all_single(received, rows)
    own_part = pack(unpack(received).view(workers, -1).mean(0), 1)
    dist.all_to_all_single(rows, own_part.repeat(workers, 1))
    return unpack(rows)


def train(trial: Trial, stopwatch: Stopwatch) -> Outcome | None:
    """Train as one process of torch's default group. Rank 0 returns the outcome."""
    rank = dist.get_rank()
    replica = Replica(trial, rank)
    fragments = Fragments(trial, replica)
    mean: Future[Tensor] | None = None
    gpu = SimulatedGpu()
    dist.barrier()
    stopwatch.start(rank)
    with ThreadPoolExecutor(1) as network:
        for step in range(trial.steps):
            last_step = gpu.record()
            gpu.launch(trial.step_s * trial.conditions.step_time(rank, 0))
            replica.backward()
            replica.update(step)
            last_step.synchronize()
            if fragments.is_due(step):
                if mean is not None:
                    fragments.finish(mean.result())
                mean = network.submit(_all_reduce, fragments.begin())
        gpu.synchronize()
        stopwatch.stop(rank)
    dist.all_reduce(fragments.weights.div_(trial.workers))
    return None if rank else Outcome(replica.held_out_loss(), stopwatch.seconds)
