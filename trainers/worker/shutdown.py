"""Why a worker's training ends, and its way out of the job. docs/development/protocols.md lists the phases."""

import contextlib
import logging
from enum import Enum, auto

from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.worker.checkpoints import WorkerCheckpoints
from gosgd.trainers.worker.final_results import FinalResults
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.stop_request import StopRequest
from gosgd.trainers.worker.time_log import TimeLog

_log = logging.getLogger("gosgd")
_TIMEOUT_S = 60.0
"""Without a stop signal, a worker waits this long for peers that make no progress."""


class EndReason(Enum):
    """Why a worker's training has ended. Divergence and other errors raise an exception, and skip `Shutdown`."""

    LAST_STEP = auto()  # this worker has reached the end of the schedule
    PEERS_FINISHED = auto()  # this worker rejoined `balanced_sync` after the others had taken the last step
    JOINT_EARLY_STOPPING = auto()  # synchronous workers have voted to stop early at this step
    EARLY_STOPPING = auto()  # this worker has seen the decision on its own, so its peers may be at other steps
    SIGNAL = auto()  # a stop signal to this worker or a synchronous peer: Ctrl-C, preemption or a time limit
    FAILED_STEP = auto()  # a step has raised an error after a stop signal, so the weights must not be saved

    @property
    def is_complete(self) -> bool:
        """Whether the job has no steps left to resume."""
        return self not in (EndReason.SIGNAL, EndReason.FAILED_STEP)

    @property
    def is_joint(self) -> bool:
        """Whether all synchronous workers complete their training at this point, so that collectives are safe."""
        return self in (EndReason.LAST_STEP, EndReason.JOINT_EARLY_STOPPING)


class Shutdown:
    """Takes one worker through the end of its job. Call `save`, and then `leave`."""

    def __init__(
        self,
        exchange: Exchange,
        stop: StopRequest,
        checkpoints: WorkerCheckpoints,
        results: FinalResults,
        sent_bytes: SentBytesCounter,
        time_log: TimeLog,
    ) -> None:
        self._exchange = exchange
        self._stop = stop
        self._checkpoints = checkpoints
        self._results = results
        self._sent_bytes = sent_bytes
        self._time_log = time_log
        self._shard = exchange.job.shard or Shard()
        self._deadline = exchange.transport.deadline

    def save(self, first_step: int, start_global_step: int) -> bool:
        """Checkpoint the last step, unless it is saved or its weights have diverged. Return False if writing fails."""
        steps, files = self._exchange.steps, self._checkpoints.files
        files.finish()
        (is_needed,) = self._shard.agree(steps not in (first_step, files.saved))
        if not is_needed or self._shard.any(not self._exchange.check_weights()):
            return True
        self._checkpoints.save(start_global_step, wait=True)
        return files.saved == steps

    def leave(self, reason: EndReason, job_start_time: float) -> None:
        """Take part in the final average and leave the job. The last worker to leave saves the final model."""
        exchange = self._exchange
        self._stop.checkpoint_is_saved()
        if not exchange.traits.ends_with_final_model(reason.is_complete):
            exchange.abandon()
            return
        # A signal can also arrive after the training is complete. It shortens the waits, whatever the reason.
        (interrupted,) = self._shard.agree(self._stop.interrupted)
        try:
            is_last_worker = self._final_average(reason, bool(interrupted))
        except Cancelled:
            self._report_cancellation()
            exchange.abandon()
            return
        self._checkpoints.backlog.update()
        # A torchrun whose workers have ended waits only five minutes for the other nodes, and may host their store.
        waits_for_results = exchange.traits.collective and exchange.job.hosts is not None
        with exchange.coordination.evaluating() if waits_for_results else contextlib.nullcontext():
            if not is_last_worker:
                if self._deadline.has_passed and not (exchange.traits.collective or exchange.status.has_handed_over):
                    self._report_cancellation()
                self._results.serve_final_snapshot()
            elif exchange.missing_workers and self._shard.any(self._stop.interrupted):
                self._report_cancellation()
            else:
                self._write_final_model(job_start_time, bool(interrupted))
        self._shard.agree(0)  # barrier: all shards must finish before any frees the job's shared resources
        exchange.departure.release(is_last_worker)

    def _final_average(self, reason: EndReason, interrupted: bool) -> bool:
        """Average the weights with the peers, and return whether this worker holds the result."""
        exchange, results = self._exchange, self._results
        if self._checkpoints.personal is not None:
            self._checkpoints.personal.save_final()
        self._sent_bytes.share()
        self._time_log.publish()
        results.publish_last_weights()
        self._sent_bytes.gather(all_workers=reason.is_joint or exchange.traits.collective)
        if not interrupted:
            results.request_final_snapshots(lambda: self._stop.interrupted)
        timeout_s = self._stop.grace_s if interrupted else _TIMEOUT_S
        return exchange.coordination.evaluate_and_leave(
            results.evaluate_final_sharded, reason.is_joint, timeout_s, not interrupted
        )

    def _report_cancellation(self) -> None:
        if self._shard.index == 0:
            _log.warning(
                "worker %d: the final average did not fit into run.grace_s; the checkpoints hold the model",
                self._exchange.me.rank,
            )

    def _write_final_model(self, job_start_time: float, interrupted: bool) -> None:
        if self._checkpoints.personal is not None:
            self._checkpoints.personal.load_from_worker_0()
        try:
            (is_saved,) = self._shard.agree(self._checkpoints.files.saved == self._exchange.steps)
            self._results.finish(job_start_time, interrupted, bool(is_saved))
        except OSError as error:  # a full disk, or held-out data that cannot be read
            saved_step = self._checkpoints.files.saved
            _log.error("the folder final/ is incomplete; the checkpoint of step %d is saved: %s", saved_step, error)
        except Exception:  # an error in the user's task or test data, or out of memory
            if self._exchange.traits.survives_any_loss and self._shard.count == 1:
                self._exchange.departure.release(last=True)  # so that no restarted worker overwrites the final model
            raise
