"""What the worker logs, checkpoints and resumes for a training loop."""

import contextlib
import copy
import io
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync
from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain
from gosgd.gossip.weights.orthogonal_updates import orthogonal_share
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.regularizers import Regularizer
from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.torch_settings.rng_state import get_rng_states, set_rng_states
from gosgd.trainers.worker.data_wait import DataWaitTimer
from gosgd.utils.module_names import rename_for

_log = logging.getLogger("gosgd")


@contextlib.contextmanager
def preserve_state(modules: Sequence[nn.Module]) -> Iterator[None]:
    combined = nn.ModuleList(modules)
    backup = copy.deepcopy(combined.state_dict())
    yield
    combined.load_state_dict(backup)


class BatchStream(Protocol):
    """What the worker needs to know of the order of the training data."""

    batch_size: int

    @property
    def pool(self) -> BatchPool | None: ...

    @property
    def batches_per_step(self) -> int: ...

    @property
    def steps_per_epoch(self) -> int: ...

    def begin_step(self) -> None: ...

    def join(self, step: int) -> None: ...


class _StepBatches(Protocol):
    samples: int
    batches_per_step: int

    @property
    def stream(self) -> BatchStream: ...

    def close(self) -> None: ...


def _add_up(parts: Iterable[Mapping[str, Sequence[float]]]) -> dict[str, tuple[float, float]]:
    """Add the pairs of a total and a count that have the same name."""
    sums: dict[str, tuple[float, float]] = {}
    for part in parts:
        for name, (total, count) in part.items():
            earlier_total, earlier_count = sums.get(name, (0.0, 0.0))
            sums[name] = earlier_total + total, earlier_count + count
    return sums


class TrainingState(ABC):
    """The model, optimizers, data position and running metrics of one process. A subclass lays out the checkpoint.

    Args:
        model: without DDP.
        batches: may grow until the first step.

    Attributes:
        data_wait: None in simulated time, and without `batches`.
        balanced: the exchange, if it divides global batches among the workers.
        iterations: the steps of this process.
    """

    model_metadata: Mapping[str, str] = {}  # what the final model stores beside its weights
    optimizer_name: str
    steps: int  # training duration
    epoch_steps: float | None = None  # set if that duration was given in epochs
    has_user_state = False  # whether a restarted worker needs `load_after_restart`
    averaged_steps = 0  # since the last call of `figures`; the worker counts them
    has_ended = False  # whether the job has no steps left
    divergence_advice: str
    loading_advice: str

    def __init__(
        self,
        model: nn.Module,
        regularizers: list[Regularizer],
        optimizers: Sequence[Optimizer],
        batches: Sequence[_StepBatches],
        device: torch.device,
    ) -> None:
        self.bare_model, self.regularizers, self.optimizers, self.batches = model, regularizers, optimizers, batches
        self._device, self.shard, self.profile = device, Shard(), StepProfiler()
        self.data_wait: DataWaitTimer | None = None
        self.balanced: BalancedSync | None = None
        self.last_metrics: dict[str, float] = {}
        self.iterations = self._logged_iterations = self._logged_samples = 0
        # The total and the count of each metric. They stay on the device until the next line.
        self._sums: dict[str, tuple[Tensor | float, Tensor | float]] = {}

    # ---- metrics

    def _samples(self) -> int:
        return sum(batches.samples for batches in self.batches)

    @property
    def samples_per_step(self) -> float:
        """Per worker, including gradient accumulation."""
        if self.balanced is not None:
            return self.batches[0].stream.batch_size / self.balanced.job.workers
        return self._samples() / max(1, self.iterations)

    @property
    def current_lr(self) -> float | None:
        lr = self.optimizers[0].param_groups[0].get("lr")
        return None if lr is None else float(lr)

    @property
    def orthogonal_share(self) -> float | None:
        """The share of the trained weights that get orthogonal updates; None without Muon and `orthogonalize`."""
        return orthogonal_share(self.optimizers)

    def add_sums(self, totals: Mapping[str, Tensor | float], count: Tensor | float) -> None:
        for name, total in totals.items():
            earlier_total, earlier_count = self._sums.get(name, (0, 0))
            self._sums[name] = earlier_total + total, earlier_count + count

    def _plain_sums(self) -> dict[str, tuple[float, float]]:
        return {name: (float(total), float(count)) for name, (total, count) in self._sums.items()}

    def _restore_sums(self, steps: int, sums: Mapping[str, Sequence[float]]) -> None:
        """Continue the averages of the next log line. Its throughput counts only this process's samples."""
        self.averaged_steps, self._sums = steps, {name: (total, count) for name, (total, count) in sums.items()}

    def figures(self) -> dict[str, Any]:
        """Return the mean metrics and the count of `samples` (None if unknown) since the last call."""
        if self.iterations == self._logged_iterations:
            return {"samples": 0}
        sums, shard = self._plain_sums(), self.shard
        if shard.group is not None:
            sums = _add_up([broadcast_plain(sums, shard.group, source) for source in range(shard.count)])
        samples = self._samples() - self._logged_samples
        metrics: dict[str, Any] = {"samples": samples if samples or self.balanced is not None else None}
        if metrics["samples"] != 0:
            metrics |= self._describe({name: total / (count or 1) for name, (total, count) in sums.items()})
        if self.data_wait is not None:
            metrics["data_wait_fraction"] = shard.sum(self.data_wait.pop_wait_fraction())[0] / shard.count
        self._sums, self.averaged_steps = {}, 0
        self._logged_iterations, self._logged_samples = self.iterations, self._samples()
        return metrics

    def _describe(self, means: dict[str, float]) -> dict[str, Any]:
        """Return the entries of a log line for the means of what the loop has logged."""
        return means

    # ---- data

    @property
    def streams(self) -> list[BatchStream]:
        return [batches.stream for batches in self.batches]

    def seek(self, global_step: int) -> None:
        """Let a worker that joins late skip the beginning of a data stream."""
        for batches in self.batches:
            batches.stream.join(global_step * batches.batches_per_step)

    def record_to(self, recorder: Recorder) -> None:
        if self.data_wait is not None:
            self.data_wait.recorder = recorder

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        with self.profile.range("data"), self.data_wait.measure() if self.data_wait else contextlib.nullcontext():
            yield

    # ---- hooks of the worker's services

    def begin(self) -> None:  # noqa: B027
        """Hook called before the first step, after any checkpoint has been restored. Does nothing by default."""

    def has_missed_event(self) -> bool:
        """Return whether a periodic action of the loop has become due while the peers have completed the job."""
        return False

    def end(self) -> None:
        """Hook called after the worker's last step."""
        for regularizer in self.regularizers:
            regularizer.warn_of_unused_layers()

    def close(self) -> None:
        for batches in self.batches:
            batches.close()

    # ---- checkpoints

    @abstractmethod
    def shared_objects(self) -> list[Any]:
        """Return what a worker of `balanced_sync` gets from its peers, besides weights, optimizers and regularizers."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return everything but the model. It includes `_process_state`, and the key "optimizer"."""

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        """Restore the result of `state_dict`.

        Args:
            optimizer: whether the checkpoint has the same kind of optimizer; otherwise its state is not restored.
            own: whether this worker wrote the checkpoint; otherwise the random generators are not restored, because
                two workers would then draw the same numbers.
        """

    @abstractmethod
    def load_data_position(self, state: dict[str, Any]) -> None:
        """Let a new worker continue at the batch index in a peer's `state_dict`."""

    def load_after_restart(self, state: dict[str, Any], own: bool) -> None:  # noqa: B027
        """Restore this worker's last `state_dict`, or else a peer's, while the weights come from the running job."""

    def _process_state(self) -> dict[str, Any]:
        """Return the state that differs between a worker's processes."""
        regularizers = [regularizer.state_dict() for regularizer in self.regularizers]
        return {"regularizers": regularizers} | get_rng_states(self._device)

    def _load_process_state(self, state: dict[str, Any], own: bool) -> dict[str, Any]:
        """Restore regularizers and RNGs, and return this process's part of `state`, or else that of the first one."""
        process_states = [state, *state.get("processes", [])] if own else []
        if self.shard.index < len(process_states):
            state = process_states[self.shard.index]
            set_rng_states(state, self._device)
        self._restore_regularizers(state["regularizers"])
        return state if len(process_states) == self.shard.count else state | {"unlogged_metrics": None}

    def _restore_regularizers(self, saved_states: list[dict[str, Any]]) -> None:
        for index, regularizer in enumerate(self.regularizers):
            backup = copy.deepcopy(regularizer.state_dict())
            try:
                regularizer.load_state_dict(rename_for(backup, saved_states[index]))
            except IndexError, KeyError, TypeError, ValueError, RuntimeError:
                regularizer.load_state_dict(backup)  # roll back a partial load
                _log.warning("the checkpoint has no matching state for regularizer %d, which is reinitialized", index)

    def gather_process_states(self) -> list[dict[str, Any]]:
        """Gather the regularizer and RNG states of this worker's other processes. This is a collective call."""
        if self.shard.count == 1:
            return []
        group = self.shard.group or dist.group.WORLD
        assert group is not None
        buffer = io.BytesIO()
        torch.save(self._process_state(), buffer)
        states = [broadcast_plain(buffer.getvalue(), group, source) for source in range(1, self.shard.count)]
        return [torch.load(io.BytesIO(state), map_location="cpu", weights_only=True) for state in states]
