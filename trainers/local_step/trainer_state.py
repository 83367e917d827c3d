"""The built-in trainer's part of a checkpoint, which has one optimizer and one data position, and its log lines."""

import copy
import logging
from collections.abc import Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.component_registry import Custom
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.trainers.local_step.regularizer_setup import preserve_exchanged_tensors
from gosgd.trainers.local_step.task_batches import TaskBatches
from gosgd.trainers.optim import optimizers
from gosgd.trainers.optim.unfrozen_layers import UnfrozenLayers
from gosgd.trainers.worker.replicated_state import ReplicatedState
from gosgd.trainers.worker.training_state import TrainingState

_log = logging.getLogger("gosgd")


class TrainerState(TrainingState):
    divergence_advice = "lower optimizer.lr or set train.clip"

    def __init__(
        self,
        run: RunConfig,
        model: nn.Module,
        regularizers: list[Regularizer],
        optimizer: Optimizer,
        objects: Mapping[str, Any],
        batches: Sequence[StepBatches],
        device: torch.device,
    ) -> None:
        super().__init__(model, regularizers, [optimizer], batches, device)
        self._run, self._batches = run, cast(TaskBatches, batches[0])
        self._scaler: torch.amp.GradScaler = objects["scaler"]
        self._unfrozen_layers: UnfrozenLayers = objects["unfrozen_layers"]
        self._penalty_names = [f"regularizers/{index}" for index in range(len(regularizers))]
        self._saved_regularizers: tuple[int | None, list[dict[str, Any]]] = None, []
        self.optimizer_name = getattr(run.optimizer, "name", type(run.optimizer).__name__)
        self.loading_advice = _loading_advice(run)

    @property
    def samples_per_step(self) -> float:
        if self.balanced is not None:
            return super().samples_per_step
        return self._batches.stream.batch_size * self._batches.batches_per_step

    def shared_objects(self) -> list[Any]:
        return [self._scaler]

    def _plain_sums(self) -> dict[str, tuple[float, float]]:
        """A sum that the task omits for some batches is 0 for them, as in an evaluation."""
        sums = super()._plain_sums()
        return {name: (total, sums["loss"][1]) for name, (total, _) in sums.items()}

    def _describe(self, means: dict[str, float]) -> dict[str, Any]:
        if not means:
            return {}
        penalties = [means.pop(name) for name in self._penalty_names]
        self.last_metrics = self._batches.task.figures(means)
        if not penalties:
            return self.last_metrics
        names = [config.name for config in self._run.regularizers]
        names = [name if names.count(name) == 1 else f"{name}{index}" for index, name in enumerate(names)]
        return self.last_metrics | {"regularizers": dict(zip(names, penalties, strict=True))}

    def state_dict(self) -> dict[str, Any]:
        stream = self._batches.stream
        state = {
            "optimizer": self.optimizers[0].state_dict(),
            "given": [*self._unfrozen_layers.group_options],
            "batches": dict(stream.state_dict()),
            "epoch_steps": self.epoch_steps,
            "scaler": self._scaler.state_dict(),
        } | self._process_state()
        if self.balanced is not None:  # the stream may have loaded the batch of an unfinished step
            state |= {"batches": dict(stream.position_of(self.balanced.steps)), "balanced_step": self.balanced.steps}
        return state

    def _process_state(self) -> dict[str, Any]:
        state = super()._process_state()
        if sums := self._plain_sums():
            names, count = [name for name in sums if name not in self._penalty_names], sums["loss"][1]
            totals = [sums[name][0] for name in (*names, *self._penalty_names)]
            state["unlogged_metrics"] = {
                "steps": self.averaged_steps,
                "names": names,
                "sums": torch.tensor([count, *totals], dtype=torch.float64, device="cpu"),
            }
        return state

    def _restore_metrics(self, steps: int, names: list[str], sums: Tensor) -> None:
        count, *totals = sums.tolist()
        if len(totals) == len(names) + len(self.regularizers):  # a resumed run may have other regularizers
            named_totals = zip([*names, *self._penalty_names], totals, strict=True)
            self._restore_sums(steps, {name: (total, round(count)) for name, total in named_totals})

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        self._unfrozen_layers.match(state["optimizer"])
        initial_options = self._unfrozen_layers.group_options
        if not optimizer or not optimizers.restore(
            self.optimizers[0], state["optimizer"], state.get("given", initial_options), initial_options
        ):
            _log.warning("the checkpoint is from a different optimizer: the optimizer state starts empty")
        self.load_data_position(state)
        if unlogged_metrics := self._load_process_state(state, own).get("unlogged_metrics"):
            self._restore_metrics(**unlogged_metrics)
        if state.get("scaler"):  # which is empty unless the precision was fp16
            self._scaler.load_state_dict(state["scaler"])
        if self.balanced is not None and own:
            states = [regularizer.state_dict() for regularizer in self.regularizers]
            self._saved_regularizers = state.get("balanced_step"), copy.deepcopy(states)

    def load_data_position(self, state: dict[str, Any]) -> None:
        self._batches.stream.load_state_dict(state["batches"])

    def begin(self) -> None:
        """Restore this worker's regularizer statistics, over which `balanced_sync` has copied a peer's at its start."""
        (step, states), self._saved_regularizers = self._saved_regularizers, (None, [])
        if self.balanced is not None and step == self.balanced.steps:
            with preserve_exchanged_tensors(self._run, self.bare_model, self.regularizers):
                self._restore_regularizers(states)


class ReplicatedTrainerState(ReplicatedState, TrainerState):
    """The state of a worker with `train.replicate`."""


def _loading_advice(run: RunConfig) -> str:
    if not hasattr(run.data, "loader_workers"):
        return "move the data to a faster disk"
    custom_loader_hint = " (or num_workers of your own DataLoader)" if isinstance(run.data, Custom) else ""
    return f"raise data.loader_workers{custom_loader_hint}, and give the job a CPU for each DataLoader worker"
