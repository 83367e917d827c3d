"""What the worker logs and checkpoints for a user's loop."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_any, tree_map

from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.state_tree import to_tree
from gosgd.regularizers import Regularizer
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.optimizers import LoopOptimizers
from gosgd.trainers.run_files.worker_records import LOGGED_BY_WORKER
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker.replicated_state import ReplicatedState
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_NUMPY = "numpy value"


def as_scalar(origin: str, name: str, value: Any) -> Tensor | float:
    """Check a metric, and leave a tensor on its device."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.detach().reshape(()).double()
    if isinstance(value, Real | np.bool_ | np.ndarray) and np.asarray(value).size == 1:
        return float(np.asarray(value).item())
    got = f"the shape {list(value.shape)}" if hasattr(value, "shape") else type(value).__name__
    raise UserError(f"{origin}: got {got} for {name!r}, expected one number, such as a mean")


def _is_numpy(value: Any) -> bool:
    return isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc"


def _encode_numpy(state: Any) -> Any:
    """Store NumPy values as tensors. They occur in replay buffers, and as learning rates from `np.cos`."""
    if not tree_any(_is_numpy, state):  # rebuilding a module's state dict would drop its version metadata
        return state
    return tree_map(lambda value: {_NUMPY: torch.from_numpy(np.array(value))} if _is_numpy(value) else value, state)


def _decode_numpy(state: Any) -> Any:
    def is_encoded(value: Any) -> bool:
        return isinstance(value, dict) and _NUMPY in value

    if not tree_any(is_encoded, state, is_leaf=is_encoded):
        return state
    return tree_map(lambda value: value[_NUMPY].numpy()[()] if is_encoded(value) else value, state, is_leaf=is_encoded)


class _Generator(NamedTuple):
    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], Any]


def as_stateful(name: str, value: Any) -> Any:
    """Check a value of `state`, and give a random generator the methods of the others."""
    if isinstance(value, torch.Generator):
        return _Generator(state_dict=value.get_state, load_state_dict=value.set_state)
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return _Generator(state_dict=lambda: bits.state, load_state_dict=partial(setattr, bits, "state"))
    if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
        raise UserError(
            f"worker.attach: got {type(value).__name__} for state[{name!r}], expected a random generator, or an object"
            " with the methods state_dict and load_state_dict"
        )
    return value


class LoopTrainingState(TrainingState):
    """Holds what the loop has attached. `objects` is its `state`, and `batches` may grow until the first step."""

    divergence_advice = "lower the learning rate or clip the gradients"

    def __init__(
        self,
        model: nn.Module,
        regularizers: list[Regularizer],
        optimizers: LoopOptimizers,
        objects: Mapping[str, Any],
        batches: Sequence[LoopBatches],
        steps: int,
        device: torch.device,
        profile: StepProfiler,
    ) -> None:
        self.bare_model, self.regularizers, self.optimizers = model, regularizers, optimizers
        self._objects, self._batches = objects, batches
        self.steps, self._device, self.profile = steps, device, profile
        self._shard = Shard()
        self.optimizer_name = "+".join(type(optimizer).__name__ for optimizer in optimizers.all)
        self.last_metrics = {}
        self.iterations = 0  # in this process
        self._logged_iterations = self._logged_samples = 0
        self._sums: dict[str, tuple[Tensor | float, int]] = {}
        to_tree(self.state_dict())  # reject what cannot be saved now, and not at the first checkpoint

    def _samples(self) -> int:
        return sum(batches.samples for batches in self._batches)

    @property
    def samples_per_step(self) -> float:
        return self._samples() / max(1, self.iterations)

    @property
    def current_lr(self) -> float | None:
        lr = self.optimizers.all[0].param_groups[0].get("lr")
        return None if lr is None else float(lr)

    def log(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if name not in self._sums and LOGGED_BY_WORKER.fullmatch(name):
                raise UserError(f"worker.log: got {name!r}, expected a name that gosgd does not log itself; rename it")
            total, count = self._sums.get(name, (0.0, 0))
            self._sums[name] = total + as_scalar("worker.log", name, value), count + 1

    def _plain_sums(self) -> dict[str, tuple[float, int]]:
        return {name: (float(total), count) for name, (total, count) in self._sums.items()}

    def figures(self) -> dict[str, Any]:
        if self.iterations == self._logged_iterations:
            return {"samples": 0}
        parts = [self._plain_sums()]
        if (group := self._shard.group) is not None:
            parts = [broadcast_plain(parts[0], group, source) for source in range(self._shard.count)]
        metrics: dict[str, Any] = {"samples": self._samples() - self._logged_samples or None}
        for name in dict.fromkeys(name for part in parts for name in part):
            totals, counts = zip(*(part[name] for part in parts if name in part), strict=True)
            metrics[name] = sum(totals) / sum(counts)
        self._sums, self.averaged_steps = {}, 0
        self._logged_iterations, self._logged_samples = self.iterations, self._samples()
        return metrics

    def seek(self, global_step: int) -> None:
        for batches in self._batches:
            batches.stream.join(global_step)

    def record_to(self, recorder: Recorder, averages_gradients: bool) -> None:
        for batches in self._batches:
            batches.recorder = recorder

    def close(self) -> None:
        for batches in self._batches:
            batches.stream.close()

    def state_dict(self) -> dict[str, Any]:
        return {
            "optimizer": _encode_numpy(self.optimizers.state_dict()),
            "batches": [dict(batches.stream.state_dict()) for batches in self._batches],
            "partitions": [batches.partitioning for batches in self._batches],
        } | self._process_state()

    def _process_state(self) -> dict[str, Any]:
        return super()._process_state() | {
            "state": {name: _encode_numpy(value.state_dict()) for name, value in self._objects.items()},
            "unlogged_metrics": (self.averaged_steps, self._plain_sums()),
        }

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        self.load_data_position(state)
        if not optimizer or not self.optimizers.load_state_dict(_decode_numpy(state["optimizer"])):
            _log.warning("the checkpoint is from a different optimizer: the optimizer state starts empty")
        process_state = self._load_process_state(state, own)
        self.averaged_steps, self._sums = process_state["unlogged_metrics"] or (0, {})
        for name, value in self._objects.items():
            if isinstance(value, _Generator) and not own:  # two workers would draw the same numbers
                continue
            if name in process_state["state"]:
                value.load_state_dict(_decode_numpy(process_state["state"][name]))
            else:
                _log.warning("the checkpoint has no state[%r], which keeps its initial value", name)

    def load_data_position(self, state: dict[str, Any]) -> None:
        partitions = [batches.partitioning for batches in self._batches]
        if partitions != state["partitions"]:
            raise UserError(
                f"--resume: got calls of worker.batches for {partitions}, expected {state['partitions']} as in the"
                " checkpoint; restore the original settings, or start a new run with train.init_from"
            )
        for batches, position in zip(self._batches, state["batches"], strict=True):
            batches.stream.load_state_dict(position)


class ReplicatedLoopState(ReplicatedState, LoopTrainingState):
    def join(self, replication: Replication) -> None:
        self._replication, self._shard = replication, replication.shard
