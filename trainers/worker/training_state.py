"""What a training loop supplies so that the worker can log, checkpoint and resume it."""

import contextlib
import copy
import io
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import nn

from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.regularizers import Regularizer
from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.torch_settings.rng_state import get_rng_states, set_rng_states
from gosgd.utils.module_names import rename_for

_log = logging.getLogger("gosgd")


@contextlib.contextmanager
def preserve_state(modules: Sequence[nn.Module]) -> Iterator[None]:
    combined = nn.ModuleList(modules)
    backup = copy.deepcopy(combined.state_dict())
    yield
    combined.load_state_dict(backup)


class BatchStream(Protocol):
    """What the worker needs to know of an iterator over the training data."""

    @property
    def pool(self) -> BatchPool | None: ...

    @property
    def batches_per_step(self) -> int: ...

    @property
    def steps_per_epoch(self) -> int: ...

    def begin_step(self) -> None: ...


class TrainingState(ABC):
    """The model, optimizers, data position and running metrics of one process."""

    bare_model: nn.Module  # without DDP
    model_metadata: Mapping[str, str] = {}  # what the final model stores about its inputs
    optimizer_name: str
    steps: int  # training duration
    epoch_steps: float | None = None  # set if that duration was given in epochs
    has_user_state = False  # whether a restarted worker needs `load_after_restart`
    averaged_steps = 0  # since the last call of `figures`; the worker counts them
    has_ended = False  # whether the job has no steps left
    last_metrics: dict[str, float]
    profile: StepProfiler
    divergence_advice: str
    regularizers: list[Regularizer]
    _device: torch.device
    _shard: Shard

    @property
    @abstractmethod
    def samples_per_step(self) -> float: ...

    @property
    @abstractmethod
    def current_lr(self) -> Any: ...

    @property
    @abstractmethod
    def orthogonal_share(self) -> float | None:
        """The share of the trained weights that get orthogonal updates; None without Muon and `orthogonalize`."""

    @abstractmethod
    def figures(self) -> dict[str, Any]:
        """Return the mean metrics and the count of `samples` (None if unknown) since the last call."""

    @abstractmethod
    def seek(self, global_step: int) -> None:
        """Let a worker that joins late skip the beginning of a data stream."""

    @abstractmethod
    def record_to(self, recorder: Recorder, averages_gradients: bool) -> None:
        """Report the waits within a step: for data, and for gradients if they are averaged with other workers."""

    def begin(self) -> None:  # noqa: B027
        """Hook called before the first step, after any checkpoint has been restored. Does nothing by default."""

    @property
    @abstractmethod
    def streams(self) -> Sequence[BatchStream]:
        """The iterators over the training data."""

    def has_missed_event(self) -> bool:
        """Return whether a periodic action of the loop has become due while the peers have completed the job."""
        return False

    def end(self) -> None:
        """Hook called after the worker's last step."""
        for regularizer in self.regularizers:
            regularizer.warn_of_unused_layers()

    @abstractmethod
    def close(self) -> None:
        """Shut down the data loaders."""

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
        if self._shard.index < len(process_states):
            state = process_states[self._shard.index]
            set_rng_states(state, self._device)
        self._restore_regularizers(state["regularizers"])
        return state if len(process_states) == self._shard.count else state | {"unlogged_metrics": None}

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
        if self._shard.count == 1:
            return []
        group = self._shard.group or dist.group.WORLD
        assert group is not None
        buffer = io.BytesIO()
        torch.save(self._process_state(), buffer)
        states = [broadcast_plain(buffer.getvalue(), group, source) for source in range(1, self._shard.count)]
        return [torch.load(io.BytesIO(state), map_location="cpu", weights_only=True) for state in states]
