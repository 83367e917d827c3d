"""Saving the state of a worker to a checkpoint, and resuming from one."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor

from gosgd.configs.errors import UserError
from gosgd.gossip.methods import Exchange, FullySync
from gosgd.gossip.methods.collective import Collective
from gosgd.trainers.checkpoints.file_format import About
from gosgd.trainers.checkpoints.model_state import load_local_state, local_state
from gosgd.trainers.checkpoints.selection import Checkpoints, find_common_step, job_step_of
from gosgd.trainers.checkpoints.tensor_file import Writers
from gosgd.trainers.config import Run
from gosgd.trainers.run_directory import RunDirectory, packages
from gosgd.trainers.train_step import LocalTrainer

_log = logging.getLogger("gosgd")


class WorkerCheckpoints:
    """Saves and restores the complete state of one worker.

    Args:
        run: configuration.
        directory: run directory.
        exchange: of this worker.
        local: model, optimizer, regularizers, data position and random generators of this worker.
        writers: processes of this worker.

    Attributes:
        files: checkpoints of this worker.
    """

    def __init__(
        self, run: Run, directory: RunDirectory, exchange: Exchange, local: LocalTrainer, writers: Writers
    ) -> None:
        self._run, self._directory, self._exchange, self._local = run, directory, exchange, local
        together = exchange.job.workers if exchange.collective else 0
        self._shard = writers.shard
        rank, interval = exchange.me.rank, run.run.checkpoint_every
        self._independent = not (exchange.rejoins or exchange.collective)
        self.files = Checkpoints(directory.checkpoints, rank, together, writers, interval, self._independent)
        self._number = max(0, directory.job_number())

    def save(self, wait: bool = False) -> None:
        """Copy the state and write it in the background; with `wait`, return when it is written."""
        exchange, local = self._exchange, self._local
        whole = exchange.flat.whole(exchange.flat.vector)
        about = About(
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
            job_step=exchange.job_step,
        )
        state = {
            "vector": whole,
            "model": local_state(local.bare, exchange.flat),
            "local": local.state_dict(),
            "exchange": self._map_vectors(exchange.flat.whole, exchange.state_dict(), exchange.flat.dimension),
        }
        self.files.save(about, state, wait)

    def restore(self, resume: bool) -> int:
        """Resume from a checkpoint if there is one; a collective operation for collective methods.

        Args:
            resume: whether to search for a checkpoint; for collective methods the value of rank 0 applies.

        Returns:
            Number of local steps of the restored state; 0 without a checkpoint.

        Raises:
            UserError: the checkpoint belongs to another model.
        """
        exchange, local = self._exchange, self._local
        if isinstance(exchange, Collective):
            found = self._read_common(exchange, resume)
        else:
            found = self.files.newest() if resume else None
        if found is None:
            whose = exchange.me.rank if self._independent else "*"
            if resume and any(self._directory.checkpoints.glob(f"worker-{whose}/step-*.safetensors")):
                raise UserError(
                    f"{self._directory.checkpoints}: got checkpoints of which none can be read, see the log of worker"
                    f" {exchange.me.rank}; expected an intact one, or another run.dir to start again"
                )
            if resume:
                _log.info("worker %d: no checkpoint found, starts at step 0", exchange.me.rank)
            return 0
        about, state = found
        if about.fingerprint != exchange.flat.fingerprint:
            raise UserError(
                f"{self._directory.checkpoints}: got checkpoints of another model (or of regularizers with other"
                " parameters, or another train.channels_last), expected this run's; set another run.dir"
            )
        # A job of `train.epochs` continues in the same epoch, which may have another number of steps now.
        before, now = state["local"].get("epoch_steps"), local.epoch_steps
        scale = now / before if before and now else 1.0
        if "model" not in state and exchange.rejoins:  # an older file, without the position of the job
            state["exchange"]["job_step"] = job_step_of(self._directory.checkpoints, about.job)
        if "job_step" in state["exchange"]:
            state["exchange"]["job_step"] = round(scale * state["exchange"]["job_step"])
        steps = round(scale * about.step)
        exchange.flat.vector.copy_(exchange.flat.part(state["vector"]))
        own, same_method = about.worker == exchange.me.rank, about.method == self._run.exchange.method
        if own or exchange.collective:
            if "model" in state:
                load_local_state(local.bare, state["model"])
            else:  # an older file
                local.bare.load_state_dict(state["local"]["counters"], strict=False)
            local.load_state_dict(state["local"], optimizer=about.optimizer == self._optimizer, own=own)
            if same_method:
                exchange.load_state_dict(self._map_vectors(exchange.flat.part, state["exchange"], about.dimension))
        else:
            local.batches.load_state_dict(state["local"]["batches"])  # additional workers begin where the others are
        _log.info("worker %d: resumes from step %d of worker %d", exchange.me.rank, about.step, about.worker)
        # The steps of one worker say little about the progress of a job with unequal workers.
        job_step: int = state["exchange"].get("job_step", steps)
        if isinstance(exchange, Collective):
            return exchange.broadcast([job_step])[0]
        return steps if same_method and own else job_step

    def _read_common(self, exchange: Collective, resume: bool) -> tuple[About, dict[str, Any]] | None:
        """Read the checkpoint that rank 0 selects for this worker, so that all workers resume from the same step."""
        workers, rank = exchange.job.workers, exchange.job.rank
        damaged: set[tuple[int, int]] = set()
        while True:
            choice = [-1] * (1 + workers)
            if resume and rank == 0 and (common := find_common_step(self._directory.checkpoints, workers, damaged)):
                choice = [common.step, *common.sources]
            step, *sources = self._shard.agree(*exchange.broadcast(choice))
            if step < 0:
                return None
            found = self.files.read(step, sources[rank])
            if found and isinstance(exchange, FullySync) and found[0].method != self._run.exchange.method:
                found = self.files.read(step, sources[0])  # equal gradients keep models equal only if they start equal
            failed = exchange.sum([found is None and rank == other for other in range(workers)])
            if not any(failed):
                return found
            damaged |= {(step, source) for source, one in zip(sources, failed, strict=True) if one}

    def _map_vectors(self, function: Callable[[Tensor], Any], state: dict[str, Any], dimension: int) -> dict[str, Any]:
        """Apply a function to the entries that have one element for each weight, such as a central variable."""
        return {
            name: function(value) if isinstance(value, Tensor) and value.shape == (dimension,) else value
            for name, value in state.items()
        }

    @property
    def _optimizer(self) -> str:
        return getattr(self._run.optimizer, "name", type(self._run.optimizer).__name__)
