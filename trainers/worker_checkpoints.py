"""Saving the state of a worker to a checkpoint, and resuming from one."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import Tensor

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.model_state import load_local_state, local_state
from gosgd.trainers.checkpoints.personal_layers import PersonalLayers
from gosgd.trainers.checkpoints.selection import Checkpoints, find_common_step, job_step_of
from gosgd.trainers.checkpoints.tensor_file import Writers
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.train_step import LocalTrainer
from gosgd.trainers.run_files.run_directory import RunDirectory, packages
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

Checkpoint = tuple[CheckpointMetadata, dict[str, Any]]

_SAME_TIME_STEPS = 10
"""Checkpoints within this many steps of the job count as simultaneous, so each worker keeps its own weights."""
_CENTER = ("center", "version")
"""Entries of a method's state that describe the server's central variable, and so belong to no single worker."""


def _center_of(state: dict[str, Any]) -> dict[str, Any]:
    """Return the server's central variable in the state of a checkpoint, or nothing if the method has no server."""
    stored = state["exchange"]
    return {name: stored[name] for name in _CENTER} if "version" in stored else {}


class WorkerCheckpoints:
    """Saves and restores the complete state of one worker.

    Args:
        local: model, optimizer, regularizers, data position and random generators of this worker.
        writers: processes of this worker.

    Attributes:
        files: checkpoints of this worker.
        personal: the layers of `exchange.local`, if there are any.
        simulated_times: the state of the simulated clock in the checkpoint that was restored.
    """

    def __init__(
        self, run: RunConfig, directory: RunDirectory, exchange: Exchange, local: LocalTrainer, writers: Writers
    ) -> None:
        self._run = run
        self._directory = directory
        self._exchange = exchange
        self._local = local
        self.files = Checkpoints(
            directory.checkpoints,
            exchange.me.rank,
            together=exchange.coordination.resume_together,
            writers=writers,
            interval=run.run.checkpoint_every,
            independent=exchange.coordination.own_checkpoints_only,
        )
        self.simulated_times: list[float] = []
        self.personal = PersonalLayers(local.bare, exchange, directory) if exchange.flat.local_ids() else None
        self._number = max(0, directory.job_number())

    def save(self, began_at: int, wait: bool = False) -> None:
        """Copy the state and write it in the background; with `wait`, return when it is written.

        Args:
            began_at: step of the job when this worker began its last step. The weights may lack what other workers
                have trained since then.
        """
        exchange = self._exchange
        job_step = exchange.job_step
        local = self._local
        whole = exchange.flat.whole(exchange.flat.vector)
        about = CheckpointMetadata(
            step=exchange.steps,
            worker=exchange.me.rank,
            workers=exchange.job.workers,
            incarnation=exchange.me.generation,
            job=self._number,
            method=self._run.exchange.method,
            optimizer=self._optimizer,
            fingerprint=exchange.flat.fingerprint,
            dimension=whole.shape.numel(),
            packages=packages(),
            job_step=job_step,
            weights_step=min(job_step, began_at + 1),
        )
        state: dict[str, Any] = {
            "vector": whole,
            "model": local_state(local.bare, exchange.flat),
            "local": local.state_dict(),
            "exchange": self._map_vectors(exchange.flat.whole, exchange.state_dict(), exchange.flat.dimension),
        }
        if processes := local.gather_process_states():
            state["local"]["processes"] = processes
        if times := exchange.job.clock.times():
            state["simulated_times"] = times
        self.files.save(about, state, wait)

    def restore(self, resume: bool) -> int:
        """Resume from a checkpoint if there is one. All workers call this, because a method may choose for all.

        Args:
            resume: whether to search for a checkpoint.

        Returns:
            The number of local steps of the restored state, or 0 without a checkpoint.

        Raises:
            UserError: the checkpoint belongs to another model, or no checkpoint can be read.
        """
        exchange = self._exchange
        coordination = exchange.coordination
        found = coordination.find_checkpoint(self, resume)
        if found is None:
            if resume:
                self._check_that_there_is_none()
            if self.personal is not None and coordination.rejoins and exchange.me.generation > 0:
                self.personal.restore(self.files.newest_own())  # a peer or the server has the other weights
            return 0
        about, state = found
        if about.fingerprint != exchange.flat.fingerprint:
            raise UserError(
                f"{self._directory.checkpoints}: got checkpoints of another model, expected ones that match this run's"
                " model, regularizer parameters and train.channels_last; restore the original settings, or set another"
                " run.dir"
            )
        if "model" not in state:  # an older file, without the position of the job
            coordination.add_job_step(state["exchange"], lambda: job_step_of(self._directory.checkpoints, about.job))
        scale = self._scale_of_steps(state["local"])
        if "job_step" in state["exchange"]:
            state["exchange"]["job_step"] = round(scale * state["exchange"]["job_step"])
        steps = round(scale * about.step)
        self._load(found)
        if self.personal is not None and not (coordination.steps_together and about.worker == exchange.me.rank):
            self.personal.restore(self.files.newest_own())  # `found` may have the model of another worker
        self.simulated_times = state.get("simulated_times", [])
        _log.info("worker %d: resumes from step %d of worker %d", exchange.me.rank, about.step, about.worker)
        own = about.worker == exchange.me.rank and self.has_same_method(found)
        # The steps of one worker say little about the progress of a job with unequal workers.
        return coordination.first_step(steps if own else None, state["exchange"].get("job_step", steps))

    def _check_that_there_is_none(self) -> None:
        """Refuse to start again from step 0 if there are checkpoints, of which none could be read."""
        rank = self._exchange.me.rank
        whose = rank if self._exchange.coordination.own_checkpoints_only else "*"
        if any(self._directory.checkpoints.glob(f"worker-{whose}/step-*.safetensors")):
            raise UserError(
                f"{self._directory.checkpoints}: none of the checkpoints can be read, see the log of worker {rank};"
                " restore an intact checkpoint, or set another run.dir to start again"
            )
        _log.info("worker %d: no checkpoint found, starts at step 0", rank)

    def _scale_of_steps(self, stored: dict[str, Any]) -> float:
        """Return the factor for stored steps. A job of `train.epochs` continues in an epoch of another length."""
        before = stored.get("epoch_steps")
        now = self._local.epoch_steps
        return now / before if before and now else 1.0

    def _load(self, checkpoint: Checkpoint) -> None:
        about, state = checkpoint
        exchange = self._exchange
        local = self._local
        exchange.flat.load_part(state["vector"])
        # The tensors are views of the file. The state of the optimizer, which is large, is copied to its devices later.
        kept = {name: part if name == "optimizer" else copy.deepcopy(part) for name, part in state["local"].items()}
        if not exchange.coordination.takes_state_of(about.worker):
            local.batches.load_state_dict(kept["batches"])  # additional workers begin where the others are
            if self.has_same_method(checkpoint) and (center := _center_of(state)):
                exchange.load_state_dict(self._map_vectors(exchange.flat.part, center, about.dimension))
            return
        if "model" in state:
            load_local_state(local.bare, state["model"])
        else:  # an older file
            local.bare.load_state_dict(kept["counters"], strict=False)
        own = about.worker == exchange.me.rank
        local.load_state_dict(kept, optimizer=about.optimizer == self._optimizer, own=own)
        if self.has_same_method(checkpoint):
            exchange.load_state_dict(self._map_vectors(exchange.flat.part, state["exchange"], about.dimension))

    # ---- `CheckpointStore`, from which the exchange method chooses

    def newest(self) -> Checkpoint | None:
        """Read the newest checkpoint that suits this worker, with the weights of another one if its own are outdated.

        A worker may have left, died or been frozen before the others wrote their last checkpoints. Its weights would
        undo their training, while its optimizer and its place in the data are still of use.
        """
        found = self.files.newest()
        if found is None:
            return None
        about, state = found
        newer = self.files.with_newer_weights(about, _SAME_TIME_STEPS if self._exchange.resumes_own_weights else 0)
        if newer is None:
            return found
        source, other = newer
        _log.info("worker %d: loading the newer weights of worker %d", self._exchange.me.rank, source.worker)
        method_state = state["exchange"]
        if "job_step" in method_state:
            if _center_of(state) or _center_of(other):  # updates that were not pushed belong to the old weights
                method_state = max(_center_of(state), _center_of(other), key=lambda center: center.get("version", -1))
            method_state = method_state | {"job_step": max(about.job_step, source.job_step)}
        return about, state | {"vector": other["vector"], "model": other["model"], "exchange": method_state}

    def furthest(self) -> Checkpoint | None:
        """Read the checkpoint with the newest weights."""
        return self.files.furthest()

    def newest_common(self, damaged: Collection[tuple[int, int]]) -> tuple[int, Sequence[int]] | None:
        """Return the newest step that all workers have saved, and for each rank the worker whose file it reads."""
        found = find_common_step(self._directory.checkpoints, self._exchange.job.workers, damaged)
        return None if found is None else (found.step, found.sources)

    def read(self, step: int, worker: int) -> Checkpoint | None:
        """Read one checkpoint, or return None if it is damaged."""
        return self.files.read(step, worker)

    def has_same_method(self, checkpoint: Checkpoint) -> bool:
        """Return whether the method of this job has written a checkpoint."""
        about, _ = checkpoint
        return bool(about.method == self._run.exchange.method)

    def _map_vectors(self, function: Callable[[Tensor], Any], state: dict[str, Any], dimension: int) -> dict[str, Any]:
        """Apply a function to the entries that have one element for each weight, such as a central variable."""
        return {
            name: function(value) if isinstance(value, Tensor) and value.shape == (dimension,) else value
            for name, value in state.items()
        }

    @property
    def _optimizer(self) -> str:
        return getattr(self._run.optimizer, "name", type(self._run.optimizer).__name__)
