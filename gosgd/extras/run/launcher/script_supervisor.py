"""The supervisor for a user's script. It forwards the script's output, and prints each distinct traceback once."""

import contextlib
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

from gosgd.extras.run.files.job_marks import JobMarks
from gosgd.extras.run.launcher.script_output import FAILURE, WARNING, ScriptOutput
from gosgd.extras.run.launcher.script_plan import stored_run
from gosgd.launch.errors import INVALID_INPUT, RunFailedError
from gosgd.launch.supervisor.exit_message import describe_ranks
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import ProcessExit, Supervisor
from gosgd.utils.checks import Checks

_SHOWN_DEVIATIONS = 10
_CHECKS_RECOVERIES_SINCE = 13
"""The first version of the run directory whose jobs fail after an inexact recovery."""


class ScriptSupervisor(Supervisor):
    """Restarts a script's failed workers as in a YAML job, unless the script itself is at fault.

    Scripts save their model on rank 0. If rank 0 has not finished the script when the others have, it is started again.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._output = ScriptOutput()
        self._raised: dict[WorkerProcess, ProcessExit] = {}
        self._killed: set[WorkerProcess] = set()
        self._failure_after_training: ProcessExit | None = None
        self._is_saving = False
        self._has_reported_lost_output = False
        self._full_restarts = 0
        self._failure_counts: Counter[int] = Counter()
        self._shown_errors: set[str] = set()

    def run(self) -> int:
        code = super().run()
        if entries := (self.plan.directory.read_summary() or {}).get("deviations"):
            lines = [f"  step {one['step']}: {one['reason']}" for one in entries[:_SHOWN_DEVIATIONS]]
            if len(entries) > len(lines):
                lines.append(f"  and {len(entries) - len(lines)} more in {self.plan.directory.summary}")
            with contextlib.suppress(OSError):  # the terminal may have been closed
                print("deviations (the result may differ from torchrun's):", *lines, sep="\n", file=sys.stderr)
            failed = next((one for one in entries if "check" in one), None)
            if code == 0 and failed and self.plan.directory.first_version() >= _CHECKS_RECOVERIES_SINCE:
                Checks(stored_run(self.plan.directory).run.allow).fail(
                    failed["check"], f"the results are saved, but at step {failed['step']}, {failed['reason']}"
                )
        return code

    def _enter_job(self) -> None:
        super()._enter_job()
        self._marks = JobMarks(self._shm_dir, self.plan.directory)
        if self._membership.is_whole_job:
            self._marks.mark_one_launcher()

    def _run_processes(self) -> int:
        try:
            return super()._run_processes()
        finally:
            if hasattr(self, "_marks") and not self._shm_dir.ranks_in_use() - set(self._membership.ranks):
                shutil.rmtree(self._marks.spill, ignore_errors=True)

    def _monitor_processes(self) -> None:
        try:
            super()._monitor_processes()
        finally:
            self._output.show_news(self._workers)
        if self._failure_after_training is not None and not self.interrupted:
            raise self._make_run_error(self._failure_after_training, "the script has failed after the training")

    def _shut_down_gracefully(self) -> None:
        self._marks.keep_stop_signal(self.interrupted)
        super()._shut_down_gracefully()

    def _has_ended(self) -> bool:
        if not all(worker.done for worker in self._workers):
            return False
        first = self._workers[0]
        has_trained = self._marks.kept_summary() is not None or any(map(self._marks.has_completed, self._ranks()))
        if first.rank == 0 and has_trained and not (self._marks.has_completed(0) or self._is_saving):
            if self._failure_after_training is not None:
                return True
            self._is_saving = True
            self._postponed_workers.clear()
            first.done, first.due = False, time.monotonic()
            self._progress.print_line(f"restarting {first.name} so that the script can save the final model")
            return False
        return super()._has_ended()

    def _ranks(self) -> list[int]:
        return [worker.rank for worker in self._workers if worker.rank is not None]

    def _handle_clean_exit(self, worker: WorkerProcess, rank: int) -> None:
        if not self._marks.has_completed(rank):
            super()._handle_clean_exit(worker, rank)

    def _collect_exits(self) -> list[ProcessExit]:
        failures = super()._collect_exits()
        self._output.show_news(self._workers)
        self._report_full_disk()
        for worker in list(self._raised):
            if self._trains_again(worker):
                del self._raised[worker]
        return failures

    def _report_full_disk(self) -> None:
        """Warn about output lost to a full disk. The workers cannot warn, because their logs are on the same disk."""
        directory = self.plan.directory
        if not self._has_reported_lost_output and self._marks.has_lost_output():
            self._has_reported_lost_output = True
            lost = "the script's output, gosgd's warnings and new checkpoints are lost until you delete files there"
            self._progress.print_line(f"{WARNING}the disk of {directory.path} is full; the job continues, but {lost}")
        if directory.unwritten_summary is None and (summary := self._marks.unwritten_summary()):
            directory.unwritten_summary = summary
            self._progress.print_line(f"{WARNING}{directory.summary} could not be written; check the space on its disk")

    def _trains_again(self, worker: WorkerProcess) -> bool:
        member = None if worker.rank is None else self._view.newest(worker.rank)
        return member is not None and self._view.trains(member) and self._view.status(member).process_steps > 0

    def _handle_failures(self, failures: list[ProcessExit]) -> None:
        """Handle failed workers. An exception after an epoch or after training gets no restart, as it would recur."""
        is_planned = self._marks.new_start()
        # A worker that requests a restart of all workers exits with an error code, which is not counted as a failure.
        self._failure_counts.update(one.process.rank or 0 for one in failures if one.code < 0 or is_planned is None)
        if is_planned is not None:
            for failure in failures:
                if failure.code < 0:  # killed by a signal, which may be why the others requested the restart
                    self._progress.print_line(str(failure))
            self._restart_all_workers(failures[0], is_planned)
            return
        if self._marks.is_plain() and all(failure.code != INVALID_INPUT for failure in failures):
            first = min(failures, key=lambda failure: failure.code > 0)
            self._log_event("failure", first.process, **{"signal" if first.code < 0 else "exit_code": abs(first.code)})
            raise self._make_run_error(first, self._explain_unrecoverable_failure(first))
        self._killed |= {failure.process for failure in failures if failure.code < 0}
        raised = [failure for failure in failures if failure.code > 0]
        late = [one for one in raised if self._marks.has_failed_after_training(one.process.rank or 0)]
        for failure in late:
            self._log_event("failure", failure.process, exit_code=failure.code)
            failure.process.done = True
            self._shm_dir.abandon_rank(failure.process.rank or 0)
            # Fail at once, as torchrun does. With `gosgd.attach`, fail later, as another worker may still be saving.
            if not self._marks.is_attached():
                raise self._make_run_error(failure, "the script has failed with an error that a restart cannot fix")
            self._failure_after_training = self._failure_after_training or failure
        self._raised |= {failure.process: failure for failure in raised if failure not in late}
        if others := [failure for failure in failures if failure not in late]:
            super()._handle_failures(others)

    def _explain_unrecoverable_failure(self, failure: ProcessExit) -> str:
        """Explain why a job without fault tolerance ends. gloo reports a finished rank only as a closed connection."""
        ended = [rank for rank in self._ranks() if self._marks.has_completed(rank)]
        if ended and any("gloo/transport" in line for line in failure.process.output()[-3:]):
            rule = "all ranks must take the same steps and call the same collective operations"
            return f"it has waited for {describe_ranks(ended)}, whose script has ended; {rule}"
        return "fault tolerance is off for this script, so the job ends as it would under torchrun"

    def _restart_all_workers(self, failure: ProcessExit, is_planned: bool) -> None:
        """Restart all workers from the checkpoint, because no worker has a state from which training can continue."""
        self._output.show_news(self._workers)
        if not self._membership.is_whole_job:
            raise RunFailedError(
                "all workers must be restarted, which this host cannot do alone; continue with --resume auto on all"
                " hosts"
            )
        if not is_planned:
            self._full_restarts += 1
            if self._full_restarts > self.plan.limits.restarts:
                raise self._make_run_error(
                    failure, f"no surviving worker has the weights, and {self._restart_limit_message()}"
                )
            self._progress.print_line(
                "no surviving worker has the weights; restarting all workers, from the checkpoint if there is one"
            )
        self._log_event("restart_all", failure.process)
        self._stop_processes(0.0)
        shutil.rmtree(self._marks.spill, ignore_errors=True)
        self._raised.clear()
        self._postponed_workers.clear()
        self._begin_new_job(time.monotonic())
        self._marks.keep_deaths(self._failure_counts)

    def _postpone_restart(self, failure: ProcessExit) -> None:
        """Restart a worker even if the job is ending, because collective operations after the training wait for it."""
        if self._marks.is_attached() and self._marks.kept_summary() is None:  # the restarted worker might train alone
            super()._postpone_restart(failure)
        else:
            self._restart(failure)

    def _restart(self, failure: ProcessExit) -> None:
        if len(self._raised) == len(self._workers) and failure.code > 0 and self._marks.failed_rows() is None:
            raise self._make_run_error(failure, "the script has failed in every worker")
        self._show_traceback(failure)
        super()._restart(failure)

    def _can_continue_without(self, failure: ProcessExit) -> bool:
        """Also continue without a worker that a signal has ever killed. Errors of the script itself end the job."""
        was_killed = failure.process in self._killed and self._is_dispensable(failure.process)
        return not self._is_saving and (was_killed or super()._can_continue_without(failure))

    def _abandon_worker(self, failure: ProcessExit) -> None:
        self._shm_dir.abandon_rank(failure.process.rank or 0)
        super()._abandon_worker(failure)

    def _show_traceback(self, failure: ProcessExit) -> bool:
        """Show a failed script's traceback unless it was shown before. Return whether the failure's cause is known."""
        if failure.process.failure_cause:  # e.g. a killed `DataLoader` worker; torch's traceback would add nothing
            return True
        log: Sequence[str] = failure.process.output()
        if FAILURE not in log:
            return False
        traceback = "\n".join(log[log.index(FAILURE) + 1 :])
        if traceback not in self._shown_errors:
            self._shown_errors.add(traceback)
            self._progress.print_line(traceback)
        return True

    def _make_run_error(self, failure: ProcessExit, why: str) -> RunFailedError:
        if failure.process.logs is None or not self._show_traceback(failure):
            return super()._make_run_error(failure, why)
        return RunFailedError(f"{failure}; {why}; its log: {failure.process.logs.stderr}")
