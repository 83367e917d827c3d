"""Writes and reads the checkpoint in the run directory, and the stored weights of earlier evaluations."""

import functools
import itertools
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from gosgd.extras.run.config import BALANCED
from gosgd.extras.run.files.run_files import RunFiles
from gosgd.extras.run.health.losses import check_finite
from gosgd.extras.run.journal.store import Archive
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.synchronous.restart.positions import LoopPosition, SavedAt, SavePoint
from gosgd.extras.run.synchronous.restart.snapshots import StateSnapshot
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import ShardedTensorSlices, TensorSlice
from gosgd.trainers.checkpoints import file_format
from gosgd.trainers.checkpoints.tensor_file import TensorFile
from gosgd.trainers.run_files.run_directory import package_versions
from gosgd.utils.errors import UserError
from gosgd.utils.usable_memory import free_memory

_log = logging.getLogger("gosgd")


class Saved(NamedTuple):
    """The contents of a checkpoint.

    Attributes:
        state: the result of `ScriptState.read`.
        obstacle: the reason why all ranks restart with load balancing disabled, or an empty string.
        short_of_memory: the ranks that ran out of memory while computing other ranks' samples; see `Plan`.
        reached: the last `LoopPosition.number` of each rank that had failed or was catching up.
        journals: the ranks' journals (see `Archive`). None if a journal failed, or if gosgd 0.4.0 wrote the checkpoint.
    """

    at: SavedAt
    state: dict[str, Any]
    ranks: int
    obstacle: str
    short_of_memory: list[int]
    reached: dict[int, int]
    journals: dict[str, Any] | None = None

    @property
    def snapshot(self) -> StateSnapshot:
        return StateSnapshot(self.at.position.for_status(), self.state)


class ScriptCheckpointStore:
    def __init__(self, files: RunFiles, job: Job, ranks: Ranks) -> None:
        self._run = files.run
        self._directory = files.directory
        self._marks = files.marks
        self._deviations = files.deviations
        self._job = job
        self._ranks = ranks
        self._checkpoint = files.checkpoint
        self._evaluated = files.directory.checkpoints / "evaluated"
        self.archive = Archive(ranks.board, files.directory.journal.absolute())
        self._writer: threading.Thread | None = None
        self._periods = 0

    @functools.cached_property
    def _began_at(self) -> float:
        return self._job.started_at()

    # ---- the checkpoint

    def begin_period(self) -> bool:
        """Return True once per `--checkpoint-every` interval, but not while a checkpoint is being written."""
        every_s = self._run.run.checkpoint_every_s
        if self._writer is not None and self._writer.is_alive():
            return False
        periods = int((time.time() - self._began_at) / every_s) if every_s else 0
        is_new, self._periods = periods > self._periods, periods
        return is_new

    def shares_directory(self, host: str) -> bool:
        """Return whether a host writes its checkpoint to the same file as this one."""
        return host == self._ranks.own.host or os.access(self._marks.spill_of(host), os.F_OK)

    def claims_checkpoint(self, position: LoopPosition) -> bool:
        """Claim the checkpoint of `position`. Of the processes that share a run directory, only the first gets True."""
        name = f"saves-{position.number}"
        if not self._job.directory.claim(name):
            return False
        hosts = {self._ranks.own.host, *(status.host for status in self._ranks.others().values() if status)}
        try:
            (self._marks.spill_of(min(filter(self.shares_directory, hosts))) / name).touch(exist_ok=False)
        except OSError as error:  # if the claim cannot be written, a duplicate checkpoint is better than none
            return not isinstance(error, FileExistsError)
        return True

    def save(self, read: Callable[[], Saved], evaluated: Sequence[StateSnapshot], in_background: bool) -> bool:
        """Write the checkpoint. Return whether it was written, or is being written in the background.

        Args:
            evaluated: snapshots of the weights that the script has copied or saved so far.
            in_background: whether to write a copy of the state from a thread, if the host has enough memory.
        """
        self.wait_for_checkpoint()
        try:
            saved = read()
            check_finite(saved.state["weights"].values())
            tensors = [one for one in tree_leaves(saved.state) if isinstance(one, Tensor)]
            in_background = in_background and 2 * sum(one.nbytes for one in tensors) < free_memory()
            file = self._to_tensor_file(saved)
            if in_background:
                file.copy_tensors()
        except Exception as error:  # a failed checkpoint must not crash the script
            return self._warn_unwritten(error)

        def write() -> bool:
            try:
                self.archive.write_segments(saved.journals or {})
                file.write(self._checkpoint.path)
            except Exception as error:
                return self._warn_unwritten(error)
            self._save_evaluated(evaluated)
            return True

        if not in_background:
            return write()
        self._writer = threading.Thread(target=write, name="gosgd-checkpoint")
        self._writer.start()
        return True

    def _warn_unwritten(self, error: Exception) -> bool:
        _log.warning("the checkpoint of step %d could not be written: %s", self._deviations.present_step(), error)
        return False

    def wait_for_checkpoint(self) -> None:
        if self._writer is not None:
            self._writer.join()
            self._writer = None

    def _to_tensor_file(self, saved: Saved) -> TensorFile:
        state = dict(saved.state)
        weights = state["weights"]
        trained = {name: one for name, one in weights.items() if one.requires_grad and one.is_floating_point()}
        state["weights"] = {name: one for name, one in weights.items() if name not in trained}
        state["trained"] = {name: one.shape for name, one in trained.items()}
        vector = _as_flat_vector(list(trained.values()))
        about = file_format.CheckpointMetadata(
            step=saved.at.updates,
            worker=self._ranks.rank,
            workers=self._ranks.size,
            incarnation=self._ranks.own.generation,
            job=max(0, self._directory.job_number()),
            method=BALANCED,
            optimizer="",
            fingerprint=0,
            dimension=vector.shape[0],
            packages=package_versions(),
            job_step=saved.at.updates,
        )
        script = {
            "position": saved.at.position.number,
            "state": state,
            "is_at_step": saved.at.point is SavePoint.STEP_START,
            "equal_parts": saved.obstacle,
            "short_of_memory": saved.short_of_memory,
            "reached": saved.reached,
            "journals": saved.journals,
            "operation": saved.at.collective,
            "deviations": self._deviations.entries(),
        }
        content = {"vector": vector, "began_at": self._checkpoint.run_began_at, "script": script}
        return file_format.to_tensor_file(about, content)

    def read(self, verifies: bool = True) -> Saved | None:
        """Return the checkpoint, or None if there is none or it was not written by synchronous training.

        Raises `UserError` if it is corrupt. `verifies=False` skips the checksum, and `state` must then not be used.
        """
        return self._read(self._checkpoint.path, verifies)

    def _read(self, path: Path, verifies: bool = True) -> Saved | None:
        if not path.exists():
            return None
        about, content = file_format.read(path, verifies=verifies)
        if "script" not in content:
            return None
        self._checkpoint.run_began_at = content["began_at"]
        script = content["script"]
        self._deviations.extend(script.get("deviations", ()))
        state = script["state"]
        shapes = state.pop("trained")
        parts = content["vector"].split([shape.numel() for shape in shapes.values()])
        state["weights"] |= {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=False)}
        collective = script.get("operation")
        between_steps = SavePoint.AFTER_UPDATE if collective is None else SavePoint.IN_COLLECTIVE
        point = SavePoint.STEP_START if script["is_at_step"] else between_steps
        at = SavedAt(LoopPosition.from_number(script["position"]), about.step, point, collective)
        # Checkpoints of gosgd 0.4.0 lack these keys.
        division = script.get("equal_parts", ""), script.get("short_of_memory", [])
        return Saved(at, state, about.workers, *division, script["reached"], script.get("journals"))

    def check_ranks(self, saved: Saved) -> None:
        if saved.ranks != self._ranks.size:
            raise UserError(
                f"got {self._ranks.size} ranks, expected {saved.ranks} as in {self.path}, because the script's steps"
                " depend on the world size; resume with the same number of ranks, or start a new run"
            )

    def read_snapshot(self) -> StateSnapshot | None:
        saved = self.read()
        return None if saved is None else saved.snapshot

    @property
    def has_own_checkpoint(self) -> bool:
        """Whether the script has loaded a file that this run wrote, which means that it resumes on its own."""
        return self._checkpoint.has_loaded_file_of_run

    @property
    def path(self) -> os.PathLike[str]:
        return self._checkpoint.path

    # ---- weights of earlier evaluations, which let a resumed script select the same best model

    def _save_evaluated(self, kept: Sequence[StateSnapshot]) -> None:
        """Write the `kept` snapshots to the run directory, and delete any other evaluation snapshots there."""
        paths = {self._path_of_evaluated(snapshot.position): snapshot for snapshot in kept}
        try:
            for path in set(self._evaluated.glob("*.safetensors")) - paths.keys():
                path.unlink(missing_ok=True)
            for path, snapshot in paths.items():
                if not path.exists():
                    self._evaluated.mkdir(mode=0o700, exist_ok=True)
                    at = SavedAt(LoopPosition.from_number(snapshot.position.step), 0, SavePoint.AFTER_UPDATE)
                    self._to_tensor_file(Saved(at, snapshot.state, self._ranks.size, "", [], {})).write(path)
        except (OSError, UserError) as error:
            _log.warning(
                "the weights of earlier evaluations could not be written, so a resumed run may repeat them with newer"
                " weights: %s",
                error,
            )

    def read_evaluated(self, position: Position) -> StateSnapshot | None:
        """Return the evaluation weights that were saved for `position` before the resume, or None."""
        saved = self._read(self._path_of_evaluated(position))
        return None if saved is None else saved.snapshot

    def forget_evaluated(self) -> None:
        """Delete all saved evaluation weights, because the script has finished or is starting over."""
        self.wait_for_checkpoint()
        shutil.rmtree(self._evaluated, ignore_errors=True)

    def _path_of_evaluated(self, position: Position) -> Path:
        return self._evaluated / f"position-{position.step}.safetensors"


def _as_flat_vector(tensors: Sequence[Tensor]) -> ShardedTensorSlices:
    """Present tensors as one flat vector of their promoted dtype. Only tensors of another dtype are copied."""
    dtype = functools.reduce(torch.promote_types, {one.dtype for one in tensors} or {torch.float32})
    starts = list(itertools.accumulate((one.numel() for one in tensors), initial=0))
    of_one_type = (one.detach() if one.dtype == dtype else one.detach().to("cpu").to(dtype) for one in tensors)
    return ShardedTensorSlices(torch.Size([starts[-1]]), dtype, list(map(TensorSlice, starts, of_one_type)))
