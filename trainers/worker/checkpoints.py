"""Saving the state of a worker to a checkpoint, and resuming from one."""

import copy
import logging
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import Tensor

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata
from gosgd.trainers.checkpoints.model_state import (
    check_extra_state,
    has_extra_state,
    load_unexchanged_state,
    unexchanged_state,
)
from gosgd.trainers.checkpoints.personal_layers import PersonalLayers
from gosgd.trainers.checkpoints.selection import (
    Checkpoint,
    Checkpoints,
    estimate_global_step,
    find_common_step,
    last_saved_steps,
    peek_newest_states,
)
from gosgd.trainers.checkpoints.shard_states import describe_shard_states
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.checkpoints.vector_layout import describe_layout, describe_masses
from gosgd.trainers.run_files.run_directory import RunDirectory, package_versions
from gosgd.trainers.worker.backlog import Arrears, Backlog
from gosgd.trainers.worker.moment import find_moment, server_state
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.time_log import TimeLog
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.errors import UserError
from gosgd.utils.kill_timeouts import launcher_settings

_log = logging.getLogger("gosgd")

_SAVE_SHARE_OF_GRACE = 2 / 3
"""The rest of the grace period may be needed to finish a step or an evaluation."""


def _copy_trainer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Copy tensors out of the memory-mapped file, which may be deleted. The optimizer state is copied when loaded."""
    return {name: part if name == "optimizer" else copy.deepcopy(part) for name, part in state.items()}


class WorkerCheckpoints:
    """Saves and restores one worker's weights, optimizer, regularizers, data position and RNG state."""

    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: Exchange,
        local: TrainingState,
        writers: ShardWriters,
        sent_bytes: SentBytesCounter | None = None,
        time_log: TimeLog | None = None,
    ) -> None:
        self._options = options
        self._directory = directory
        self._exchange = exchange
        self._shard = writers.shard
        self._trainer = local
        self._sent_bytes = sent_bytes or SentBytesCounter(exchange)
        self._time_log = time_log or TimeLog(exchange, directory)
        self.files = Checkpoints(
            directory.checkpoints,
            exchange.me.rank,
            together=exchange.resumption.together,
            writers=writers,
            interval=options.run.checkpoint_every,
            independent=exchange.resumption.own_checkpoints_only,
            local_workers=len(exchange.job.local_ranks),
        )
        self.backlog = Backlog(exchange, directory, local.streams, repeats=options.stop == "total")
        self._arrears: Arrears | None = None
        self._is_from_server = False
        self.restored_global_step = 0
        self.simulated_times: list[float] = []
        self.consensus_error: float | None = None  # before the last exchange, which the saved weights cannot tell
        # Personalized layers (`exchange.local`) are never averaged, so they are restored separately.
        self.personal = PersonalLayers(local.bare_model, exchange, directory) if exchange.flat.local_ids() else None
        self._job_number = max(0, directory.job_number())
        self._may_warn = writers.shard.index == 0
        check_extra_state(local.bare_model, exchange.job.checks)

    def save(self, start_global_step: int, wait: bool = False) -> None:
        """Copy the state and write it in the background; with `wait`, return when it is written.

        Args:
            start_global_step: the workers' mean step count when this worker began its last step. It dates the weights,
                so that a resume can tell a straggler's stale checkpoint from a fresh one.
        """
        exchange = self._exchange
        with self.backlog.recording() as backlog:
            method_state = exchange.state_dict()  # first, because it may bring the global step up to date
            # This comes before the weights are read, because it may change them.
            pending_updates = exchange.resumption.save_pending_updates() if self._shard.count == 1 else {}
            global_step = exchange.counter.job_step
        if "rule" in method_state and self._shard.count > 1:
            method_state["rule"] = describe_shard_states(method_state["rule"], self._shard)
        trainer = self._trainer
        check_extra_state(trainer.bare_model, exchange.job.checks)
        full_vector = exchange.flat.whole(exchange.flat.vector)
        metadata = CheckpointMetadata(
            step=exchange.steps,
            worker=exchange.me.rank,
            workers=exchange.job.workers,
            incarnation=exchange.me.generation,
            job=self._job_number,
            method=self._options.method,
            optimizer=trainer.optimizer_name,
            fingerprint=exchange.flat.fingerprint,
            dimension=full_vector.shape.numel(),
            packages=package_versions(),
            job_step=global_step,
            weights_step=min(global_step, start_global_step + 1),
        )
        state: dict[str, Any] = {
            "vector": full_vector,
            "model": unexchanged_state(trainer.bare_model, exchange.flat),
            "layout": describe_layout(trainer.bare_model, exchange.flat),
            "masses": describe_masses(exchange),
            "model_metadata": dict(trainer.model_metadata),
            "local": trainer.state_dict(),
            "exchange": self._map_vectors(exchange.flat.whole, method_state, exchange.flat.dimension),
            "sent_bytes": self._sent_bytes.worker_total(),
            "totals": self._time_log.totals(),
            **pending_updates,
        }
        if backlog is not None:
            state["backlog"] = dict(backlog)
        if self.consensus_error is not None and math.isfinite(self.consensus_error):
            state["consensus_error"] = self.consensus_error
        if process_states := trainer.gather_process_states():
            state["local"]["processes"] = process_states
        if simulated_times := exchange.job.clock.times():
            state["simulated_times"] = simulated_times
        self.files.save(metadata, state, wait)

    def warn_if_too_slow(self) -> None:
        """Warn once per host if a checkpoint may not fit into the grace period. Call this after each step."""
        grace_s = self._options.run.grace_s
        if self._may_warn and (save_s := self.files.write_s) > _SAVE_SHARE_OF_GRACE * grace_s:
            self._may_warn = False
            if self._exchange.job.directory.claim("slow-checkpoint"):
                _log.warning(
                    "a checkpoint takes about %.3g s, so a stop signal may leave none within run.grace_s = %g s; raise"
                    " it%s to %d",
                    save_s,
                    grace_s,
                    launcher_settings(),
                    math.ceil(2 * save_s),
                )

    def restore(self, resume: bool) -> int:
        """Resume from a checkpoint if one exists. All workers must call this, as they may have to agree on a step.

        Args:
            resume: whether to search for a checkpoint.

        Returns:
            The number of local steps of the restored state, or 0 without a checkpoint.

        Raises:
            UserError: the checkpoint belongs to another model, or no checkpoint can be read.
        """
        exchange = self._exchange
        traits = exchange.traits
        checkpoint = exchange.resumption.find_checkpoint(self, resume)
        if checkpoint is None:
            if resume:
                self._check_no_checkpoints_exist()
            is_late = exchange.me.generation > 0 or exchange.me.rank >= exchange.job.workers
            if traits.rejoins and self._shard.any(is_late):
                self._restore_before_joining()
            return 0
        metadata, state = checkpoint
        if not exchange.flat.has_fingerprint(metadata.fingerprint):
            raise UserError(
                f"{self._directory.checkpoints}: got checkpoints of another model, expected ones that match this run's"
                " model, regularizer parameters and train.channels_last; restore the original settings, or set another"
                " run.dir"
            )
        if "model" not in state and traits.rejoins:  # old checkpoint format, which lacks the global step
            state["exchange"]["job_step"] = estimate_global_step(self._directory.checkpoints, metadata.job)
        step_scale = self._step_rescale_factor(state["local"])
        if step_scale != 1 or metadata.workers != exchange.job.workers or not self.has_same_method(checkpoint):
            self._arrears = None  # the job has other steps and batches now
        if "job_step" in state["exchange"]:
            global_step = state["exchange"]["job_step"]
            if self._options.stop == "each":
                # Each worker continues from its own step, which other hosts may not have known when they saved.
                saved_step = estimate_global_step(self._directory.checkpoints, metadata.job, metadata.workers)
                global_step = max(global_step, saved_step)
            state["exchange"]["job_step"] = round(step_scale * global_step)
        steps = round(step_scale * metadata.step)
        self._load_checkpoint(checkpoint)
        self._restore_pending_updates(checkpoint)
        if self.personal is not None and not (traits.steps_together and metadata.worker == exchange.me.rank):
            # The loaded weights may be a peer's, so take the personalized layers from this worker's own checkpoint.
            self.personal.restore(self.files.load_newest_own())
        self.simulated_times = state.get("simulated_times", [])
        self.consensus_error = state.get("consensus_error")
        self._sent_bytes.restore(state.get("sent_bytes"))
        if metadata.worker == exchange.me.rank and "totals" in state:
            self._time_log.restore(state["totals"])
        _log.info("worker %d: resumes from step %d of worker %d", exchange.me.rank, metadata.step, metadata.worker)
        saved_by_this_worker = metadata.worker == exchange.me.rank and self.has_same_method(checkpoint)
        self.restored_global_step = state["exchange"].get("job_step", steps)
        own_step = steps if saved_by_this_worker else self._recover_own_step(checkpoint, step_scale)
        return exchange.resumption.first_step(own_step, self.restored_global_step)

    def take_over_backlog(self, has_joined: bool) -> None:
        """Complete `restore` once the exchange has started. `has_joined` means with weights from the running job."""
        self.backlog.start(self._arrears, has_joined)
        if self._is_from_server:
            exchange = self._exchange
            self.backlog.move_pools(exchange.status.earlier_steps // exchange.job.workers)

    def _restore_before_joining(self) -> None:
        """Read what a worker cannot fetch from the running job: personalized layers, extra state and a loop's state."""
        trainer = self._trainer
        has_state = trainer.has_user_state or has_extra_state(trainer.bare_model)
        if self.personal is None and not has_state:
            return
        own = self.files.load_newest_own()
        if self.personal is not None and self._exchange.me.generation > 0:
            self.personal.restore(own)
        if has_state and (checkpoint := own or self.files.furthest()) is not None:
            self._load_shared_model_state(checkpoint[1])
            trainer.load_after_restart(_copy_trainer_state(checkpoint[1]["local"]), own=own is not None)

    def _load_shared_model_state(self, state: dict[str, Any]) -> None:
        """Restore what any worker's checkpoint can supply: extra state, counters and layers unfrozen later."""
        if "model" in state:
            exchange = self._exchange
            load_unexchanged_state(
                self._trainer.bare_model, state["model"], exchange.job.checks, exchange.flat.local_ids()
            )

    def _recover_own_step(self, checkpoint: Checkpoint, step_scale: float) -> int | None:
        """Return the step count of a worker that has loaded a peer's checkpoint, or None to resume at the global step.

        It matters with `train.stop=each`, for a worker that had not begun, or had finished long before its peers.
        """
        exchange = self._exchange
        rank = exchange.me.rank
        metadata, _ = checkpoint
        continues_same_job = rank < metadata.workers == exchange.job.workers and self.has_same_method(checkpoint)
        if not (self._options.stop == "each" and exchange.traits.rejoins and continues_same_job):
            return None
        saved_steps = last_saved_steps(self._directory.checkpoints, metadata.workers)
        if sum(saved_steps) // metadata.workers >= metadata.job_step:  # the checkpoints account for all steps
            exchange.counter.loaded_job_step = self.restored_global_step
            return round(step_scale * saved_steps[rank])
        _log.warning("worker %d: its own step is unknown, so it resumes at step %d", rank, self.restored_global_step)
        return None

    def _check_no_checkpoints_exist(self) -> None:
        """Raise an error if checkpoints exist but none could be read, rather than silently restarting from step 0."""
        rank = self._exchange.me.rank
        rank_pattern = rank if self._exchange.resumption.own_checkpoints_only else "*"
        if any(self._directory.checkpoints.glob(f"worker-{rank_pattern}/step-*.safetensors")):
            raise UserError(
                f"{self._directory.checkpoints}: none of the checkpoints can be read, see the log of worker {rank};"
                " restore an intact checkpoint, or set another run.dir to start again"
            )
        _log.info("worker %d: no checkpoint found, starts at step 0", rank)

    def _step_rescale_factor(self, trainer_state: dict[str, Any]) -> float:
        """Return new / old steps per epoch. Saved step counts are scaled by this to resume at the same epoch."""
        saved_epoch_steps = trainer_state.get("epoch_steps")
        epoch_steps = self._trainer.epoch_steps
        return epoch_steps / saved_epoch_steps if saved_epoch_steps and epoch_steps else 1.0

    def _load_checkpoint(self, checkpoint: Checkpoint) -> None:
        metadata, state = checkpoint
        exchange = self._exchange
        trainer = self._trainer
        exchange.flat.load_part(state["vector"])
        trainer_state = _copy_trainer_state(state["local"])
        if metadata.worker != exchange.me.rank and not exchange.traits.steps_together:
            trainer.load_data_position(trainer_state)
            self._load_shared_model_state(state)
            if self.has_same_method(checkpoint) and (center := server_state(state)):
                exchange.load_state_dict(self._map_vectors(exchange.flat.part, center, metadata.dimension))
            return
        if "model" in state:
            load_unexchanged_state(trainer.bare_model, state["model"], exchange.job.checks)
        else:  # old checkpoint format
            trainer.bare_model.load_state_dict(trainer_state["counters"], strict=False)
        saved_by_this_worker = metadata.worker == exchange.me.rank
        trainer.load_state_dict(
            trainer_state, optimizer=metadata.optimizer == trainer.optimizer_name, own=saved_by_this_worker
        )
        if isinstance(shard_states := state["exchange"].get("rule"), list):  # the rule rejects another sharding's
            state["exchange"]["rule"] = shard_states[self._shard.index % len(shard_states)]
        if self.has_same_method(checkpoint):
            exchange.load_state_dict(self._map_vectors(exchange.flat.part, state["exchange"], metadata.dimension))

    def _restore_pending_updates(self, checkpoint: Checkpoint) -> None:
        exchange, (metadata, state) = self._exchange, checkpoint
        if not exchange.resumption.saves_pending_updates or not self.has_same_method(checkpoint):
            return
        states = {}
        if state.get("packets") and self._shard.count == 1:
            states = peek_newest_states(self._directory.checkpoints, metadata.job)
            exchange.resumption.restore_pending_updates(
                state, states.values(), is_own=metadata.worker == exchange.me.rank
            )
        if len(states) < metadata.workers and exchange.job.spans_hosts and exchange.job.local_rank == 0:
            _log.warning(
                "the job resumes without the updates that were in transit when it stopped; keeping them needs the"
                " checkpoints of all workers on a shared file system, without train.shard"
            )

    # ---- checkpoint lookups, from which each exchange method chooses where to resume

    def newest(self) -> Checkpoint | None:
        """Load this worker's part of the moment from which an asynchronous job resumes."""
        moment = find_moment(self.files, self._exchange, self._directory, self._options)
        self._arrears, self._is_from_server = moment.arrears, moment.is_from_server
        if moment.is_stale and self._exchange.traits.pushes:  # the peer's weights lack what was still on its way
            self.backlog.report("stale_checkpoint")
        return moment.checkpoint

    def furthest(self) -> Checkpoint | None:
        """Read the checkpoint with the newest weights."""
        return self.files.furthest()

    def newest_common(self, damaged: Collection[tuple[int, int]]) -> tuple[int, Sequence[int]] | None:
        """Return the newest step that all workers have saved, and for each rank the worker whose file it reads."""
        common_step = find_common_step(self._directory.checkpoints, self._exchange.job.workers, damaged)
        return None if common_step is None else (common_step.step, common_step.source_ranks)

    def read(self, step: int, worker: int) -> Checkpoint | None:
        """Read one checkpoint, or return None if it is damaged."""
        return self.files.read(step, worker)

    def has_same_method(self, checkpoint: Checkpoint) -> bool:
        """Return whether the checkpoint was written with the same weight synchronization algorithm as this job's."""
        metadata, _ = checkpoint
        return bool(metadata.method == self._options.method)

    def _map_vectors(self, transform: Callable[[Tensor], Any], state: dict[str, Any], dimension: int) -> dict[str, Any]:
        """Return `state` with `transform` applied to each flat weight vector, a 1-D tensor of length `dimension`."""
        return {
            name: transform(value) if isinstance(value, Tensor) and value.shape == (dimension,) else value
            for name, value in state.items()
        }
