"""Supervisor of a user's script, which shows its output and does not repeat its errors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gosgd.launch.errors import RunFailedError
from gosgd.launch.supervisor.script_output import FAILURE, ScriptOutput
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import Exit, Supervisor
from gosgd.trainers.scripts.script_worker import training_is_over


class ScriptSupervisor(Supervisor):
    """Restarts the workers of a script like those of a YAML job, unless the script itself is at fault."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._output = ScriptOutput()
        self._raised: dict[WorkerProcess, Exit] = {}
        self._failure_after_training: Exit | None = None

    def _watch(self) -> None:
        try:
            super()._watch()
        finally:
            self._output.show_news(self._workers)
        if self._failure_after_training is not None and not self.interrupted:
            raise self._run_failed(self._failure_after_training, "the script has failed after the training")

    def _collect_exits(self) -> list[Exit]:
        failures = super()._collect_exits()
        self._output.show_news(self._workers)
        for worker in list(self._raised):
            if self._trains_again(worker):
                del self._raised[worker]
        return failures

    def _trains_again(self, worker: WorkerProcess) -> bool:
        member = None if worker.rank is None else self._view.newest(worker.rank)
        return member is not None and self._view.trains(member) and self._view.status(member).steps_made > 0

    def _handle_failures(self, failures: list[Exit]) -> None:
        """End the job if the script has raised an error in every worker: a restart would only repeat it."""
        raised = [failure for failure in failures if failure.code > 0]
        if raised and training_is_over(self._job):
            self._failure_after_training = self._failure_after_training or raised[0]
            for failure in raised:
                self._log_event("failure", failure.process, exit_code=failure.code)
                failure.process.done = True
            failures = [failure for failure in failures if failure not in raised]
        else:
            self._raised |= {failure.process: failure for failure in raised}
        if failures:
            super()._handle_failures(failures)

    def _restart(self, failure: Exit) -> None:
        if len(self._raised) == len(self._workers) and failure.code > 0:
            raise self._run_failed(failure, "the script has failed in every worker")
        super()._restart(failure)

    def _run_failed(self, failure: Exit, why: str) -> RunFailedError:
        """Show the whole traceback of the script, if it has ended with one."""
        log: Sequence[str] = failure.process.output()
        if FAILURE not in log or failure.process.logs is None:
            return super()._run_failed(failure, why)
        self._progress.say("\n".join(log[log.index(FAILURE) + 1 :]))
        return RunFailedError(f"{failure}; {why}; its log: {failure.process.logs.stderr}")
