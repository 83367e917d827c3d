"""Runs a job's processes on one host, restarts failed processes, and shuts the job down.

A `JobSpec` supplies the commands to run. The distributed algorithm decides whether a failure restarts one worker,
restarts all workers, or ends the job.
"""

import contextlib
import dataclasses
import gc
import os
import signal
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple, NoReturn

import torch

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.health.recovery import reported_divergence
from gosgd.gossip.runtime.lifecycle.resume_request import CAN_RESUME_ENV, is_resume_requested
from gosgd.gossip.runtime.lifecycle.shared_memory_space import choose_tensor_directory
from gosgd.gossip.runtime.traits.base import Failure, JobCannotContinueError, Reaction
from gosgd.launch.diagnosis.crashes import CrashAnalyzer
from gosgd.launch.diagnosis.hang_watch import HangDetector
from gosgd.launch.diagnosis.local_ranks import StackFiles
from gosgd.launch.diagnosis.patience import OVERLOAD_ENV, HangTimeouts
from gosgd.launch.errors import (
    CHECKPOINT_FAILED,
    DONE,
    FAILED,
    FAILED_AFTER_TRAINING,
    FAILED_CHECK,
    INVALID_INPUT,
    RunDivergedError,
    RunFailedError,
    last_logged_message,
    print_message,
)
from gosgd.launch.process_setup import reap_orphans
from gosgd.launch.supervisor.exit_message import describe_exit, report_interrupted_start, report_job_end
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.interruption import StopSignalRecorder
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.progress import ProgressBar
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.unresponsive import UnresponsiveWatch
from gosgd.trainers.run_files.events import EventSummary, add_events, record_event
from gosgd.trainers.run_files.lost_steps import describe_lost_steps
from gosgd.trainers.run_files.run_summary import update_summary
from gosgd.utils.errors import UserError
from gosgd.utils.guarded_folders import FolderLostError
from gosgd.utils.kill_timeouts import describe_early_kills
from gosgd.utils.usable_processors import oversubscription_factor

_POLL_INTERVAL_S = 0.05
_STOP_NOTICE_DELAY_S = 5.0  # seconds into a shutdown after which the user is told which processes are still saving
_STOP_TIMEOUT_S = 10.0  # time for processes to exit after a job error, before they are killed
_FINAL_SAVE_TIMEOUT_S = 600.0
"""Timeout for the parameter server to save the final central weights, or for a deadlocked script to save its model."""
_SHOWN_LOG_LINES = 12
_DISK_OVERHEAD_BYTES = 2**20  # disk space that a run without checkpoints needs in addition to the final model
_RESTART_FROM_SCRATCH_LIMIT_S = 60.0
"""After a failure, a job without checkpoints restarts from step 0 only if it has run for fewer seconds than this."""


class ProcessExit(NamedTuple):
    """A process that has ended, and its exit code, which is negative for a signal."""

    process: WorkerProcess
    code: int

    def __str__(self) -> str:
        return f"{self.process.name} {describe_exit(self.code)}{self.process.failure_cause}"


class SupervisorCallback:
    """Hooks called by the supervisor, for example to inject faults. The default implementations do nothing."""

    def attach_to_job(self, plan: JobSpec) -> None:
        """Called once at startup, before the job's output and shared-memory directories are created."""

    def prepare(self, job: ShmDirectory) -> None:
        """Called before the workers start, and again before each restart of all workers."""

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """Called about 20 times per second while the job runs."""

    def finish(self) -> None:
        """Called before the supervisor kills the remaining workers."""


class Supervisor:
    """Starts, monitors and restarts a job's processes on one host.

    Args:
        membership: determines which ranks to run. By default, the supervisor creates a new job and runs all its ranks.
    """

    def __init__(
        self,
        plan: JobSpec,
        fork_server: ForkServer,
        callback: SupervisorCallback | None = None,
        membership: JobMembership | None = None,
    ) -> None:
        self.plan = plan
        self._fork_server = fork_server
        self._callback = callback or SupervisorCallback()
        self._membership = JobMembership(plan) if membership is None else membership
        self._stop_signals = StopSignalRecorder()
        self._postponed_workers: list[WorkerProcess] = []
        self._failed_worker_ids: set[WorkerId] = set()
        self._checkpoint_failures: list[str] = []
        self._late_failure: ProcessExit | None = None
        self._discard_run_dir = False
        self._hang_timeouts = HangTimeouts.from_environment()
        self._stack_files = StackFiles(plan.directory.path)
        self._crash_analyzer = CrashAnalyzer(self._stack_files)
        self._warnings: list[str] = []
        self._has_killed_unresponsive = False

    @property
    def interrupted(self) -> int:
        """The number of the first stop signal received (such as SIGINT), or 0 if there was none."""
        return self._stop_signals.signal

    def run(self) -> int:
        """Start the processes, restart those that fail, and clean up at the end.

        Returns:
            The exit code: 0 if training completed, or if all workers checkpointed after SIGTERM or SIGUSR2. After any
            other interruption, 128 plus the signal number.

        Raises:
            UserError: a worker reported invalid input.
            RunFailedError: the job cannot continue.
        """
        self._callback.attach_to_job(self.plan)
        with self._stop_signals:
            try:
                self._wait_for_fork_server()
                if self.interrupted:
                    return report_interrupted_start(self.interrupted)
                for warning in describe_early_kills(self.plan.limits.grace_s, self.plan.setting("grace_s")):
                    print_message(warning)
                step = self._run_processes()
                self._name_unresponsive_workers()
            finally:
                other_ranks = self._membership.leave()
                if self._discard_run_dir:
                    self.plan.directory.discard()
                self.plan.directory.release()
        failures = [*self._checkpoint_failures, *describe_lost_steps(self.plan.directory, self._membership.ranks)]
        code = report_job_end(self.plan, step, other_ranks, self.interrupted, failures)
        sys.stdout.flush()  # keep the summary ahead of the warnings when stdout and stderr share a file
        for warning in self._warnings:
            self._progress.print_line(warning)
        if self._late_failure is not None:
            raise self._make_run_error(self._late_failure, "the training was already complete")
        return code

    def _wait_for_fork_server(self) -> None:
        """Wait for the fork server's slow imports. No files exist yet, so a kill during the wait leaves none behind."""
        if self.plan.accelerators:
            self._fork_server.close()
            # Checking the config may have built the model on the GPU in this process. Free that memory for the workers.
            if torch.cuda.is_initialized():  # type: ignore[no-untyped-call, unused-ignore]
                gc.collect()
                torch.cuda.empty_cache()
        while not (self._fork_server.ready or self.interrupted):
            time.sleep(_POLL_INTERVAL_S)

    def _enter_job(self) -> None:
        self._shm_dir = self._membership.enter()
        self.plan.directory.guard()
        if self.plan.shared_memory:  # 0 means that the required size is unknown
            choose_tensor_directory(self.plan.shared_memory, self._shm_dir)
        self._view = JobView.open(self._shm_dir)
        self._started: list[WorkerId] = []
        self._hang_timeouts = HangTimeouts.from_environment(oversubscription_factor(len(self._membership.ranks)))
        self._hang_detector = HangDetector(self._shm_dir, self._stack_files, self._hang_timeouts)
        load_factor = oversubscription_factor(len(self._membership.ranks))
        self._unresponsive_watch = UnresponsiveWatch(self._view, self.plan, load_factor)

    def _run_processes(self) -> int:
        """Create or join the job, run its processes until all have exited, and return the global step."""
        self._enter_job()
        environment = {**self.plan.environment, OVERLOAD_ENV: str(self._hang_timeouts.cpu_load_factor)}
        environment[CAN_RESUME_ENV] = str(int(self._membership.can_restart_job()))
        self.plan = dataclasses.replace(self.plan, environment=environment)
        self._workers = [self._create_process(rank) for rank in self._membership.ranks]
        servers = [self._create_process(None) for _ in range(self._membership.servers)]
        # Poll the parameter server last. If its crash took workers down, this pass then also sees the root cause.
        self._processes = [*self._workers, *servers]
        self._callback.prepare(self._shm_dir)
        with ProgressBar(self.plan, self._shm_dir) as self._progress:
            try:
                self._monitor_processes()
                self.plan.directory.check_still_ours(now=True)
            except FolderLostError:  # there is nowhere to save a checkpoint
                raise
            except Exception as error:
                self._stop_processes(_STOP_TIMEOUT_S)
                # For `gosgd status`: the other workers were just signalled, and have written an interrupted summary.
                self.plan.directory.update_env_file(error=str(error))
                for line in describe_lost_steps(self.plan.directory, self._membership.ranks):
                    self._progress.print_line(line)
                for warning in self._hang_detector.warnings():  # e.g. NaN weights, which may explain the failure
                    self._progress.print_line(warning)
                raise
            finally:
                self._callback.finish()
                self._stop_processes(0.0)
            self._warnings = self._hang_detector.warnings()
            return self._progress.step()

    def _create_process(self, rank: int | None) -> WorkerProcess:
        placement = None if rank is None else self._membership.placement(rank)
        return WorkerProcess(rank, self.plan, self._shm_dir, self._fork_server, placement)

    def _monitor_processes(self) -> None:
        while not self._has_ended():
            for line in self._membership.pending_notices():
                self._progress.print_line(line)
            self._start_due_processes()
            if self.interrupted:
                self._shut_down_gracefully()
                return
            failures = self._collect_exits()
            self.plan.directory.check_still_ours(now=bool(failures))
            if failures:
                self._handle_failures(failures)
            self._resume_if_requested()
            self._notify_workers_started()
            self._progress.update()
            self._check_for_hangs()
            self._kill_unresponsive_processes()
            if self._hang_detector.deadlock:
                self._abort_on_deadlock()
            self._callback.poll(self._workers)
            time.sleep(_POLL_INTERVAL_S * self._hang_timeouts.cpu_load_factor)
        self._stop_processes(_FINAL_SAVE_TIMEOUT_S)  # the parameter server saves and exits once all workers have left

    def _resume_if_requested(self) -> None:
        if not (any(worker.done for worker in self._workers) and is_resume_requested(self._shm_dir)):
            return
        if self._view.is_ending() or not self._membership.can_restart_job():
            return
        self._shut_down_gracefully()
        if not (self.interrupted or self._view.is_ending()):
            self._begin_new_job(time.monotonic())
        else:
            for worker in self._workers:
                worker.done = True

    def _notify_workers_started(self) -> None:
        worker_ids = self._view.members()
        if worker_ids != self._started and len(worker_ids) >= len(self._workers):
            self._started = worker_ids
            self.plan.on_workers_started()

    def _check_for_hangs(self) -> None:
        pids = {worker.rank: worker.pid for worker in self._workers if worker.rank is not None}
        for line in self._hang_detector.poll(pids, self._membership.remote_diagnoses()):
            self._progress.print_line(line)

    def _kill_unresponsive_processes(self) -> None:
        """Turn a freeze into a failure, from which every method recovers."""
        watch = self._unresponsive_watch
        if not watch.is_due():
            return
        other_hosts = self._membership.other_hosts()
        has_final_model = self._has_final_model() or other_hosts.have_final_model
        is_ending = has_final_model or self._view.is_ending() or other_hosts.is_ending
        for process in watch.poll(self._processes, is_ending, not self._membership.is_whole_job):
            self._progress.print_line(f"{process.name} has been unresponsive for {watch.wait_s:.0f} s, and is killed")
            self._log_event("unresponsive", process)
            self._has_killed_unresponsive = True
            process.done = has_final_model  # there is nothing to recover
            process.kill(wait=process.done)

    def _name_unresponsive_workers(self) -> None:
        """The summary may have been written before the kill."""
        if self._has_killed_unresponsive and self.plan.directory.summary_of_last_job():
            with contextlib.suppress(OSError):  # a full disk
                update_summary(self.plan.directory, **add_events(EventSummary(), self.plan.directory))

    def _abort_on_deadlock(self) -> NoReturn:
        """Wait for deadlocked workers to save the model, then kill them. They cannot respond to a stop signal."""
        self._log_event("deadlock", self._workers[0])
        deadline = time.monotonic() + _FINAL_SAVE_TIMEOUT_S
        while not (self._hang_detector.ready_to_abort or self.interrupted) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)
            for worker in self._workers:
                worker.poll()
            self._check_for_hangs()
        self._stop_processes(0.0)
        save_status = (
            f"the model is saved in {self._hang_detector.saved}"
            if self._hang_detector.saved
            else "no model has been saved"
        )
        raise RunFailedError(f"the job has ended in a deadlock; {save_status}")

    def _start_due_processes(self) -> None:
        for process in self._processes:
            needs_start = not (process.done or process.running or self.interrupted)
            if needs_start and time.monotonic() >= process.due:
                process.start()
                if process.attempt:
                    self._log_event("restart", process)

    def _collect_exits(self) -> list[ProcessExit]:
        """Mark the processes that exited cleanly as done, and return the failures."""
        exits = [ProcessExit(process, code) for process in self._processes if (code := process.poll()) is not None]
        if os.getpid() == 1:
            reap_orphans({self._fork_server.pid, *(process.pid for process in self._processes)})
        for process, code in exits:
            process.done = code in (DONE, CHECKPOINT_FAILED, FAILED_AFTER_TRAINING)
            if code == FAILED_AFTER_TRAINING:  # the others may still be writing the final model
                self._late_failure = ProcessExit(process, FAILED)
            if code == CHECKPOINT_FAILED:
                self._progress.print_line(f"{process.name} could not write its last checkpoint; see its log")
                if not (self._view.is_ending() or describe_lost_steps(self.plan.directory, [process.rank])):
                    self._checkpoint_failures.append(f"{process.name} has stopped without its last checkpoint")
            if process.done and process.rank is not None:
                self._handle_clean_exit(process, process.rank)
            elif process.rank is not None:
                step = self._progress.step()
                process.failure_cause = self._crash_analyzer.explain(
                    self._shm_dir, process.rank, code, step, process.output()
                )
        return [process_exit for process_exit in exits if not process_exit.process.done]

    def _handle_clean_exit(self, worker: WorkerProcess, rank: int) -> None:
        """Handle a worker that exited without an error. If it did so before training ended, log that it left."""
        has_joined = self._view.has_joined(rank)
        if has_joined and (not self._view.left_early(rank) or is_resume_requested(self._shm_dir)):
            return
        self._log_event("leave", worker)
        self._progress.print_line(f"{worker.name} left")
        if not has_joined:
            self._continue_without_initial_worker(rank)

    def _continue_without_initial_worker(self, rank: int) -> None:
        if not self.plan.method_traits.continue_without_founder(self._shm_dir, rank):
            self._stop_signals.record(signal.SIGTERM)

    def _has_final_model(self) -> bool:
        return self.plan.directory.read_summary() is not None

    def _has_ended(self) -> bool:
        """Return whether all workers are done. If the final model is missing, restart a failed worker to write it."""
        if not all(worker.done for worker in self._workers):
            return False
        if self._postponed_workers and not self._has_final_model():
            worker = self._postponed_workers.pop()
            worker.done = False
            worker.due = time.monotonic()
            self._progress.print_line(f"no worker has written the final model; restarting {worker.name} to write it")
            return False
        return True

    def _handle_failures(self, failures: list[ProcessExit]) -> None:
        """Restart the processes that failed, or end the job."""
        for process, code in failures:
            exit_details = {"signal": -code} if code < 0 else {"exit_code": code}
            self._log_event("failure", process, **exit_details)
        self._raise_on_invalid_input(failures)
        if divergence := reported_divergence(self._shm_dir):  # a restart would diverge again
            raise RunDivergedError(divergence)
        for failure in failures:
            if failure.process.rank is not None and self._crash_analyzer.is_repeated_failure(failure.process.rank):
                raise self._make_run_error(
                    failure, "the same error occurred again at the same step, so no restart can help"
                )
        root_cause = min(failures, key=_root_cause_sort_key)
        server_failures = [process_exit for process_exit in failures if process_exit.process.rank is None]
        other_hosts = self._membership.other_hosts()
        failure_context = Failure(
            of_server=bool(server_failures),
            others_run=any(worker.running for worker in self._workers),
            job_is_ending=self._view.is_ending(),
            has_final_model=self._has_final_model() or other_hosts.have_final_model,
            only_checkpoints_remain=self._have_only_checkpoints_remained(),
            first_host_is_lost=other_hosts.first_is_lost,
        )
        try:
            reaction = self.plan.method_traits.react(failure_context)
        except JobCannotContinueError as error:
            raise self._make_run_error(server_failures[0] if server_failures else root_cause, str(error)) from None
        if reaction is Reaction.FINISH:
            self._end_job_after_late_failure(root_cause)
        elif reaction is Reaction.RESTART_ALL:
            self._restart_all(root_cause)
        elif reaction is Reaction.CONTINUE:
            for failure in failures:
                self._postpone_restart(failure)
        else:
            for failure in failures:
                self._restart(failure)

    def _have_only_checkpoints_remained(self) -> bool:
        """Return whether the job has trained, all its weights are lost, and this launcher alone can resume it."""
        view = self._view
        if not (self._membership.can_restart_job() and view.has_begun()) or view.is_ending():
            return False
        if any(worker.done for worker in self._workers):  # it has left, and must not come back
            return False
        # Steps are lost if a restarted worker has noticed the last failure first, and has begun from a snapshot.
        if any(map(self._holds_weights, view.members())) and not view.lost_steps():
            return False
        has_snapshot = any(view.status(member).published_at for member in view.all_members())
        return self.plan.has_checkpoints() or (has_snapshot and self.plan.checkpoints_early())

    def _holds_weights(self, member: WorkerId) -> bool:
        return self._view.status(member).state in (State.ACTIVE, State.LEAVING) and not self._view.dead(member)

    def _raise_on_invalid_input(self, failures: list[ProcessExit]) -> None:
        """Raise a `UserError` if a process exited because of a failed check, or a bad config or argument."""
        for process, code in failures:
            if code == FAILED_CHECK:
                self._stop_processes(self.plan.limits.grace_s)  # the other workers save a checkpoint, too
            # After a restart, the input is known to be valid.
            if code == FAILED_CHECK or (code == INVALID_INPUT and process.attempt == 0):
                reason = last_logged_message("\n".join(process.output()))
                # If no step was taken, discard the run directory so that the corrected command can reuse its path.
                self._discard_run_dir = bool(reason) and not self._progress.step()
                raise UserError(reason or f"{process.name} failed to start")

    def _end_job_after_late_failure(self, failure: ProcessExit) -> None:
        self._progress.print_line(f"{failure} after the end of training; the final model has already been saved")
        self._stop_processes(_STOP_TIMEOUT_S)
        for process in self._processes:
            process.done = True

    def _postpone_restart(self, failure: ProcessExit) -> None:
        failure.process.done = True
        self._postponed_workers.append(failure.process)
        self._progress.print_line(f"{failure} while the job was ending; it is not restarted")

    def _restart_all(self, failure: ProcessExit) -> None:
        """Restart all workers from their latest common checkpoint, or from scratch if there is none."""
        policy = self._workers[0].restart_policy
        now = time.monotonic()
        reason = f"a {self.plan.method_traits.method} job cannot continue without it"
        delay_s = policy.failed(now, self._progress.step())
        if delay_s is None:
            raise self._make_run_error(failure, f"{reason}, and {self._restart_limit_message()}")
        step = self.plan.latest_checkpoint_step()
        has_run_long = time.time() - self._workers[0].began > _RESTART_FROM_SCRATCH_LIMIT_S
        if step is None and has_run_long and not self.plan.checkpoints_early():
            raise self._make_run_error(
                failure, f"{reason}, and has no checkpoints ({self.plan.setting('checkpoint_every')})"
            )
        self._log_event("restart_all", failure.process)
        resume_text = "from the beginning" if step is None else f"from step {step}"
        fallback = max(map(self._choose_fallback, self._workers))
        self._progress.print_line(
            f"{failure}; all workers restart {resume_text}, {policy.restart_label}{_describe_delay(delay_s)}{fallback}"
        )
        self._stop_processes(0.0)
        self._begin_new_job(now + delay_s)

    def _begin_new_job(self, start_time: float) -> None:
        """Recreate the job's shared memory, and schedule all workers to resume from checkpoints at `start_time`."""
        self.plan.directory.check_still_ours(now=True)
        self._membership.leave()
        self._enter_job()
        self.plan = dataclasses.replace(self.plan, resume=True)
        for process in self._processes:
            process.reassign(self.plan, self._shm_dir, start_time)
        self._progress.attach_to_job(self._shm_dir)
        self._callback.prepare(self._shm_dir)

    def _restart(self, failure: ProcessExit) -> None:
        """Schedule the restart of one process, unless it has failed too often."""
        process = failure.process
        now = time.monotonic()
        delay_s = process.restart_policy.failed(now, self._progress.step(), self._was_killed_in_training(failure))
        if delay_s is None and self._can_continue_without(failure):
            self._abandon_worker(failure)
            return
        if delay_s is None:
            raise self._make_run_error(failure, self._restart_limit_message())
        process.due = now + delay_s
        label = f"{process.restart_policy.restart_label}{_describe_delay(delay_s)}"
        self._progress.print_line(f"{failure}; {label}{self._choose_fallback(process)}")

    def _choose_fallback(self, process: WorkerProcess) -> str:
        """Give a failed process the arguments that may avoid its error, and describe them if they are new."""
        if process.fallback is not None:
            return ""
        process.fallback = self.plan.fallback(process.output())
        return "" if process.fallback is None else f", {process.fallback.description}"

    def _was_killed_in_training(self, failure: ProcessExit) -> bool:
        """Return whether a signal killed the worker after it had taken steps. Call only once per failure."""
        rank = failure.process.rank
        worker_id = None if rank is None else self._view.newest(rank)
        if worker_id is None or worker_id in self._failed_worker_ids:  # it died before registering as a worker
            return False
        self._failed_worker_ids.add(worker_id)
        return failure.code < 0 and self._view.status(worker_id).process_steps > 0

    def _restart_limit_message(self) -> str:
        return f"no restart is left ({self.plan.setting('restarts')} = {self.plan.limits.restarts})"

    def _can_continue_without(self, failure: ProcessExit) -> bool:
        """Return whether the job can continue without a process that has used up its restarts."""
        return failure.code == INVALID_INPUT and self._is_dispensable(failure.process)

    def _is_dispensable(self, process: WorkerProcess) -> bool:
        """Return whether the algorithm tolerates losing this worker, and others still train or the model is saved."""
        if not self.plan.method_traits.can_spare_a_worker():
            return False
        others_training = any(not other.done for other in self._workers if other is not process)
        return others_training or self._has_final_model()

    def _abandon_worker(self, failure: ProcessExit) -> None:
        """Continue training without a worker that has used up its restarts."""
        worker = failure.process
        worker.done = True
        if worker.rank is not None and not self._view.has_joined(worker.rank):
            self._continue_without_initial_worker(worker.rank)
        if failure.code != INVALID_INPUT:
            self._progress.print_line(
                f"{failure}; {self._restart_limit_message()}, so the other workers continue without it"
            )
            return
        reason = " ".join(last_logged_message("\n".join(worker.output())).split())
        self._progress.print_line(f"{worker.name} failed to start, and the other workers continue without it: {reason}")

    def _make_run_error(self, failure: ProcessExit, reason: str) -> RunFailedError:
        """Show the end of a process's log, and return the error that ends the job."""
        process = failure.process
        assert process.logs is not None
        for line in process.output()[-_SHOWN_LOG_LINES:]:
            self._progress.print_line(f"{process.name} | {line}")
        message = f"{failure}; {reason}; its log: {process.logs.stderr}"
        free_bytes = self.plan.directory.free_bytes()
        if free_bytes is not None and free_bytes < 4 * self.plan.parameters + _DISK_OVERHEAD_BYTES:
            message += f"; {free_bytes:,} bytes are free on the disk of {self.plan.directory.path}"
        return RunFailedError(message)

    def _log_event(self, event: str, process: WorkerProcess, **details: int) -> None:
        process_field = {"server": 0} if process.rank is None else {"worker": process.rank}
        try:
            record_event(self.plan.directory, event, **process_field, attempt=process.attempt, **details)
        except OSError as error:  # a full disk must not stop training
            self._progress.print_line(f"events.jsonl: {event} of {process.name} not written: {error.strerror}")

    def _shut_down_gracefully(self) -> None:
        """Shut down gracefully after a signal, and record which processes failed to save a checkpoint."""
        grace_s = self.plan.limits.grace_s
        exit_codes = self._stop_processes(grace_s)
        killed_names = ", ".join(process.name for process, code in exit_codes.items() if code is None)
        if killed_names:
            limit_text = f"{self.plan.setting('grace_s')} = {grace_s:g} s"
            self._checkpoint_failures.append(
                f"{killed_names}: killed after not exiting within {limit_text} of the signal"
            )
        for process, code in exit_codes.items():
            # A worker that never joined the job has nothing to checkpoint, so its exit code is ignored.
            has_joined = process.rank is not None and self._view.has_joined(process.rank)
            if has_joined and code and code != -signal.SIGTERM:
                self._checkpoint_failures.append(
                    f"{ProcessExit(process, code)} before it had saved a checkpoint, see its log"
                )

    def _stop_processes(self, timeout_s: float) -> dict[WorkerProcess, int | None]:
        """Send SIGTERM to all processes, then SIGKILL to those still running after the timeout or a second signal.

        Returns:
            The exit code of each process that was running, or None if it was killed.
        """
        live_processes = [process for process in self._processes if process.running]
        exit_codes: dict[WorkerProcess, int | None] = dict.fromkeys(live_processes)
        for process in live_processes:
            process.terminate()
        start_time = time.monotonic()
        repeat_count = self._stop_signals.repeat_count
        notice_shown = False
        while (
            live_processes
            and time.monotonic() - start_time < timeout_s
            and self._stop_signals.repeat_count == repeat_count
        ):
            time.sleep(0.02)
            exit_codes |= {process: process.poll() for process in live_processes}
            live_processes = [process for process in live_processes if exit_codes[process] is None]
            if (
                live_processes
                and self.interrupted
                and not notice_shown
                and time.monotonic() - start_time > _STOP_NOTICE_DELAY_S
            ):
                notice_shown = True
                names = ", ".join(process.name for process in live_processes)
                self._progress.print_line(
                    f"{names}: shutting down, with up to {timeout_s:.0f} s to save a checkpoint; a second Ctrl-C or"
                    " SIGTERM kills the remaining processes immediately"
                )
        # Kill all processes before waiting for any, so that the kernel frees their memory in parallel.
        for process in live_processes:
            process.kill(wait=False)
        for process in live_processes:
            process.kill(wait=True)
        return exit_codes


def _root_cause_sort_key(failure: ProcessExit) -> tuple[bool, float]:
    """Sort key that puts the likely root cause first: killed processes, then the process whose log ends earliest."""
    logs = failure.process.logs
    last_log_time = logs.stderr.stat().st_mtime if logs is not None and logs.stderr.exists() else 0.0
    return failure.code > 0, last_log_time


def _describe_delay(seconds: float) -> str:
    return f" in {seconds:.0f} s" if seconds else ""
