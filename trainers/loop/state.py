"""The part of a checkpoint that holds what a user's loop has attached."""

import dataclasses
import logging
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.utils.data import DataLoader, IterableDataset

from gosgd.gossip.weights.state_tree import to_tree
from gosgd.regularizers import Regularizer
from gosgd.trainers.data.sampling.loader_position import LoaderPosition
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.optimizers import LoopOptimizers
from gosgd.trainers.loop.own_schedulers import OwnSchedulers
from gosgd.trainers.loop.progress import LoopProgress
from gosgd.trainers.loop.restart_checks import FirstValue, InputWatch, Suspicions
from gosgd.trainers.loop.user_state import Generator, decode, encode, load_encoded
from gosgd.trainers.run_files.worker_records import LOGGED_BY_WORKER
from gosgd.trainers.torch_settings.rng_state import snapshot_rng
from gosgd.trainers.worker.replicated_state import ReplicatedState
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


def as_scalar(origin: str, name: str, value: Any) -> Tensor | float:
    """Check a metric, and leave a tensor on its device."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.detach().reshape(()).double()
    if isinstance(value, Real | np.bool_ | np.ndarray) and np.asarray(value).size == 1:
        return float(np.asarray(value).item())
    got = f"the shape {list(value.shape)}" if hasattr(value, "shape") else type(value).__name__
    raise UserError(f"{origin}: got {got} for {name!r}, expected one number, such as a mean")


def _loader_state(position: LoaderPosition | None) -> Any:
    if position is None:
        return None
    try:
        to_tree(state := encode(position.state_dict()))
    except UserError:  # the loader's state has types that a checkpoint cannot store
        return position.replay_state()
    return state


class LoopTrainingState(TrainingState):
    """Holds what the loop has attached. `objects` is its `state`, and `batches` may grow until the first step.

    Attributes:
        is_restored: whether a checkpoint was loaded.
        is_extended: whether that checkpoint had completed a shorter job.
        inputs, first_rates: tell whether the loop's own data or schedule begins again after a resume.
    """

    batches: Sequence[LoopBatches]
    divergence_advice = "lower the learning rate or clip the gradients"
    loading_advice = "raise loader_workers of worker.batches, or num_workers of its DataLoader"
    has_user_state = True

    def __init__(
        self,
        model: nn.Module,
        regularizers: list[Regularizer],
        optimizers: LoopOptimizers,
        objects: Mapping[str, Any],
        batches: Sequence[LoopBatches],
        progress: LoopProgress,
        device: torch.device,
    ) -> None:
        super().__init__(model, regularizers, optimizers.all, batches, device)
        self.loop_optimizers, self.objects, self._progress = optimizers, objects, progress
        self.is_restored = False
        self.inputs, self.first_rates = InputWatch(), FirstValue()
        self.suspicions = Suspicions()
        self.is_extended = False
        self.own_schedulers = OwnSchedulers()
        self.optimizer_name = "+".join(type(optimizer).__name__ for optimizer in optimizers.all)
        to_tree(self.state_dict())  # reject what cannot be saved now, and not at the first checkpoint

    def add_sums(self, totals: Mapping[str, Any], count: Any) -> None:
        for name in totals:
            if name not in self._sums and LOGGED_BY_WORKER.fullmatch(name):
                raise UserError(f"worker.log: got {name!r}, expected a name that gosgd does not log itself; rename it")
        scalars = {name: as_scalar("worker.log", name, value) for name, value in totals.items()}
        super().add_sums(scalars, count if isinstance(count, int) else as_scalar("worker.log_sums", "count", count))

    def shared_objects(self) -> list[Any]:
        return [_SharedWithPeers(self), *(one for one in self.objects.values() if isinstance(one, GradScaler))]

    def has_missed_event(self) -> bool:
        return self._progress.has_event_until(self.steps - 1)

    def close(self) -> None:
        self.inputs.close()
        super().close()

    def state_dict(self) -> dict[str, Any]:
        self.inputs.read_pending()
        return {
            "first_values": [dataclasses.asdict(one) for one in (self.inputs.first, self.first_rates)],
            "suspicions": sorted(self.suspicions.current),
            "is_complete": self.has_ended,
            "optimizer": encode(self.loop_optimizers.state_dict()),
            "last_position": self._progress.last_position,
            "epoch_steps": self.epoch_steps,
            "batches": [dict(batches.stream.state_dict()) for batches in self.batches],
            "partitions": [batches.partitioning for batches in self.batches],
        } | self._process_state()

    def _process_state(self) -> dict[str, Any]:
        return super()._process_state() | {
            "state": {name: encode(value.state_dict()) for name, value in self._own_objects().items()},
            "schedulers": self.own_schedulers.state_dict(),
            "loaders": [_loader_state(batches.position) for batches in self.batches],
            "unlogged_metrics": (self.averaged_steps, self._plain_sums()),
        }

    def _own_objects(self) -> dict[str, Any]:
        """Return `state` without the loaders and streams that `batches` resumes, which must not be restored twice."""
        resumed = [(one.loader, one.loader.dataset) for one in self.batches if one.position is not None]
        resumed_ids = {id(data) for pair in resumed for data in pair if isinstance(data, DataLoader | IterableDataset)}
        return {name: value for name, value in self.objects.items() if id(value) not in resumed_ids}

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        self._load_positions(state)
        self.inputs.first, self.first_rates = (
            FirstValue(**one | {"is_restored": True}) for one in state.get("first_values", ({}, {}))
        )
        self.suspicions.earlier = set(state.get("suspicions", ()))
        self.is_extended = state.get("is_complete", False)
        position = self._progress.in_schedule(max(0, self._progress.last_position))
        optimizer_state = decode(state["optimizer"]) | {"position": position}
        if not optimizer or not self.loop_optimizers.load_state_dict(optimizer_state):
            _log.warning("the checkpoint is from a different optimizer: the optimizer state starts empty")
        process_state = self._load_process_state(state, own)
        self._restore_sums(*process_state["unlogged_metrics"] or (0, {}))
        if not self.is_restored:  # a follower in a new job keeps what it has initialized
            return
        self._load_loaders(process_state)
        self.own_schedulers.load_state_dict(process_state.get("schedulers", {}))
        is_own = own and self.shard.index <= len(state.get("processes", ()))
        for name, value in self._own_objects().items():
            if isinstance(value, Generator) and not is_own:  # two processes would draw the same numbers
                continue
            if name in process_state["state"]:
                load_encoded(value, process_state["state"][name])
            else:
                _log.warning("the checkpoint has no state[%r], which keeps its initial value", name)

    def load_data_position(self, state: dict[str, Any]) -> None:
        self._continue_from(state, own=False)

    def load_after_restart(self, state: dict[str, Any], own: bool) -> None:
        if not own:  # `seek` finds the position in the data
            state = state | {"batches": [batches.stream.state_dict() for batches in self.batches], "loaders": []}
        restore_rng = snapshot_rng(self._device)  # the same random numbers might crash the worker again
        generations = [batches.stream.state_dict()["incarnation"] for batches in self.batches]
        self._continue_from(state, own)
        for batches, generation in zip(self.batches, generations, strict=True):
            batches.start(generation)
        restore_rng()

    def _continue_from(self, state: dict[str, Any], own: bool) -> None:
        """Let a worker with other weights continue, with fresh moments but the options that the loop may have set."""
        options = [saved | {"state": {}} for saved in state["optimizer"]["states"]]
        self.load_state_dict(state | {"optimizer": state["optimizer"] | {"states": options}}, own=own)
        self._restore_sums(0, {})

    def _load_loaders(self, process_state: dict[str, Any]) -> None:
        for batches, saved in zip(self.batches, process_state.get("loaders", ()), strict=False):
            if batches.position is not None:
                batches.position.load_state_dict(decode(saved) or {})

    def _load_positions(self, state: dict[str, Any]) -> None:
        completed = state.get("last_position", state["optimizer"]["position"]) + 1
        if self.epoch_steps and state.get("epoch_steps"):  # the job resumes at the same epoch
            completed = round(completed * self.epoch_steps / state["epoch_steps"])
        self._progress.last_position, self.is_restored = completed - 1, completed > 0
        partitions = [batches.partitioning for batches in self.batches]
        if not state["partitions"]:  # the loop has handed its own loader to `worker.batches` since
            for batches in self.batches:
                position = batches.stream.position_of(completed * batches.batches_per_step)
                position.pop("pool", None)
                batches.stream.load_state_dict(position)
            return
        if partitions != state["partitions"]:
            raise UserError(
                f"--resume: got calls of worker.batches for {partitions}, expected {state['partitions']} as in the"
                " checkpoint; restore the original settings, or start a new run with train.init_from"
            )
        for batches, position in zip(self.batches, state["batches"], strict=True):
            batches.stream.load_state_dict(position)


class _SharedWithPeers:
    """The schedulers and the `state` of a loop, which are the same on all workers of `balanced_sync`."""

    def __init__(self, state: LoopTrainingState) -> None:
        objects = [one for one in state.objects.values() if not isinstance(one, Generator | GradScaler)]
        self._optimizers = state.loop_optimizers
        self._objects = [*self._optimizers.schedulers, state.own_schedulers, *objects]

    def state_dict(self) -> dict[str, Any]:
        return {"position": self._optimizers.position, "objects": [encode(one.state_dict()) for one in self._objects]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for value, saved in zip(self._objects, state["objects"], strict=True):
            load_encoded(value, saved)
        self._optimizers.continue_at(state["position"])


class ReplicatedLoopState(ReplicatedState, LoopTrainingState):
    """The state of a worker with `train.replicate`."""
