"""The consensus model of a run's newest checkpoints, which replaces a missing final model."""

import io
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.weights.tensor_pieces import iter_chunks
from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.trainers.checkpoints.model_state import load_extra_state
from gosgd.trainers.checkpoints.selection import Checkpoint, last_saved_job, load_for_consensus
from gosgd.trainers.checkpoints.vector_layout import Layout
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError, clip, one_line
from gosgd.utils.module_names import entries_of_module, name_hint, rename_for

_log = logging.getLogger("gosgd")
_OMITTED = object()


def checkpoints_replace_final_model(directory: RunDirectory) -> bool:
    """Return whether the run has checkpoints, and either no final model or one from before their job."""
    final_job = -1
    if weights_file(directory.final).is_file():
        final_job = directory.stored_summary().get("job", directory.job_number())
        if final_job >= directory.job_number():
            return False
    return last_saved_job(directory.checkpoints) > final_job


@dataclass
class CheckpointConsensus:
    """The central weights if the method has any, and otherwise the mass-weighted mean of one checkpoint per worker."""

    directory: RunDirectory
    checkpoints: list[Checkpoint]  # by rank

    @classmethod
    def of_run(cls, directory: RunDirectory) -> CheckpointConsensus:
        interval = directory.read_config()["run"]["checkpoint_every"]
        if not (checkpoints := load_for_consensus(directory.checkpoints, 0 if interval == "auto" else interval)):
            raise UserError(f"{directory.checkpoints}: none of the checkpoints can be read; restore an intact one")
        return cls(directory, checkpoints)

    def describe(self) -> str:
        steps = {metadata.worker: metadata.step for metadata, _ in self.checkpoints}
        sources = ", ".join(f"worker {rank} at step {step:,}" for rank, step in steps.items())
        missing = ", ".join(str(rank) for rank in range(self.checkpoints[0][0].workers) if rank not in steps)
        weights = "consensus" if self._central_weights is None else "central model, without unsent updates,"
        return (
            f"the last job of {self.directory.path} has written no final model, so this is the {weights} of the"
            f" checkpoints of {sources}" + (f"; there is no recent checkpoint of worker {missing}" if missing else "")
        )

    @property
    def needs_initial_model(self) -> bool:
        """Whether the checkpoints omit frozen weights, or predate the entry `layout`."""
        if self.directory.read_config().get("loop"):  # its model cannot be built
            return False
        state = self.checkpoints[0][1]
        return "layout" not in state or bool(state["layout"]["frozen"] - state["model"]["tensors"].keys())

    def state_dict(self, model: nn.Module, worker: int | None = None, layout: Layout | None = None) -> dict[str, Any]:
        """Return the model's state dict without the parameters that were always frozen.

        Args:
            model: only determines which types the extra state may contain.
            worker: whose personalized layers and counters to use; by default those of the lowest rank.
        """
        states = {metadata.worker: state for metadata, state in self.checkpoints}
        if (own := states.get(min(states) if worker is None else worker)) is None:
            raise UserError(f"got worker {worker}, expected one with a recent checkpoint: {sorted(states)}")
        if (layout := layout or own.get("layout")) is None:
            raise UserError(f"{self.directory.path}: got checkpoints of an earlier release; finish it with --resume")
        entries = dict(own["model"]["tensors"] if "model" in own else own["local"]["counters"])
        if "model" in own:
            entries |= load_extra_state(io.BytesIO(own["model"]["others"].numpy().tobytes()), model)
            saved = [state["model"]["tensors"] for state in states.values()]
            for name in layout["frozen"]:
                if copies := [tensors[name] for tensors in saved if name in tensors]:
                    entries[name] = _average(copies, [1] * len(copies), torch.empty_like(copies[0]))
        vector = self.vector()
        return entries | {name: vector.as_strided(*view) for name, view in layout["views"].items()}

    def load_into(self, model: nn.Module, worker: int | None = None, name: str | None = None) -> None:
        metadata, entries = self.checkpoints[0][1].get("model_metadata", {}), self.state_dict(model, worker)
        frozen = dict.fromkeys(self.checkpoints[0][1]["layout"]["frozen"], _OMITTED)
        entries = entries_of_module(frozen | entries, name, metadata)
        if omitted := [key for key, value in entries.items() if value is _OMITTED]:
            _log.warning("checkpoints omit frozen parameters such as %s, so the model keeps its own", min(omitted))
        try:
            current = model.state_dict()
            kept = {key: current[key] for key in rename_for(current, dict.fromkeys(omitted)) if key in current}
            model.load_state_dict(rename_for(current, entries) | kept)
        except RuntimeError as error:
            reason = clip(one_line(str(error)), 300) + name_hint(name, metadata)
            raise UserError(f"{self.directory.checkpoints}: does not hold this model's weights: {reason}") from error

    def vector(self) -> Tensor:
        """Return the flat weights of the unsharded model."""
        if self._central_weights is not None:
            return self._central_weights
        vectors = [state["vector"] for _, state in self.checkpoints]
        mean = torch.zeros_like(vectors[0])
        for rows in zip(*map(_masses, self.checkpoints), strict=True):
            span = slice(*rows[0][:2])
            _average([vector[span] for vector in vectors], [row[2] for row in rows], mean[span])
        return mean

    @cached_property
    def _central_weights(self) -> Tensor | None:
        first = self.checkpoints[0][0]
        states = [state["exchange"] for _, state in self.checkpoints]
        centers: dict[int, Tensor] = {
            state.get("version", 0): state["center"]
            for state in states
            if "center" in state and state.get("central", True)
        }
        if snapshot := snapshots.load_newest(self.directory.snapshots, first.dimension, first.fingerprint):
            centers[snapshot.version] = snapshot.vector
        return centers[max(centers)].to(self.checkpoints[0][1]["vector"].dtype, copy=True) if centers else None


def _masses(checkpoint: Checkpoint) -> list[Any]:
    """Return rows of (start, stop, mass). GoSGD's checkpoints from before 0.11.0 have none, and count equally."""
    metadata, state = checkpoint
    if state.get("masses") is not None:
        return list(state["masses"].tolist())
    push_sum_weights = state["exchange"].get("masses") if "central" in state["exchange"] else None
    return [(0, metadata.dimension, push_sum_weights[metadata.worker] if push_sum_weights else 1)]


def _average(tensors: Sequence[Tensor], masses: Sequence[float], out: Tensor) -> Tensor:
    """Write the weighted mean to `out`, rounding only once. If all mass is in flight, the weights are equal."""
    shares = [mass / sum(masses) if any(masses) else 1 / len(masses) for mass in masses]
    for result, *chunks in zip(*map(iter_chunks, (out, *tensors)), strict=True):
        total = torch.zeros_like(result, dtype=torch.float64)
        for chunk, share in zip(chunks, shares, strict=True):
            total.add_(chunk, alpha=share)
        result.copy_(total)
    return out
