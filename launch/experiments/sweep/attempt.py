"""Subprocess that trains one run of a sweep, like `gosgd train`, and records the outcome.

The arguments are the sweep directory, the run name and the PID of the parent sweep process. A SLURM array task has no
such parent, so it omits the PID and updates the sweep's report itself.
"""

import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.errors import DONE, FAILED, RunDivergedError, RunFailedError, report_error
from gosgd.launch.experiments.sweep.runs import State, SweepRun, file_lock
from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl, restore_python_path
from gosgd.launch.rendezvous.launch_targets import LaunchTarget, launch
from gosgd.utils.errors import UserError

_POLL_INTERVAL_S = 0.1
_EXIT_CODES = {State.FINISHED: DONE, State.DIVERGED: FAILED, State.FAILED: FAILED}


def main(arguments: Sequence[str]) -> int:
    """Train the run unless it has already finished or diverged. Return the exit code, EX_TEMPFAIL if interrupted."""
    folder, name, *sweep_pid = arguments
    restore_python_path()
    run = SweepRun(Path(folder), name)
    if sweep_pid:
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)  # shut down gracefully if the sweep process is killed
        if os.getppid() != int(sweep_pid[0]):
            return os.EX_TEMPFAIL
        _append_output_to(run.log)
    with file_lock(run.lock):
        while run.directory.locked() or run.directory.running() is not None:  # still running from an earlier sweep
            time.sleep(_POLL_INTERVAL_S)
        if not run.state().is_final:
            _train(run)
    state = run.state()
    if not sweep_pid and state in _EXIT_CODES:
        from gosgd.launch.experiments.sweep.comparison import update_comparison

        update_comparison(run.folder)
    return _EXIT_CODES.get(state, os.EX_TEMPFAIL)


def _train(run: SweepRun) -> None:
    sys.argv = ["gosgd", "train", str(run.job_file), "--resume", "auto"]  # saved in env.json as the run's command
    try:
        run.record_start()
        launch(
            lambda: YamlJobDefinition(config=str(run.job_file), overrides=[], workers=None, resume="auto"),
            LaunchTarget(),
        )
    except Exception as error:
        report_error(error)
        reason = str(error) if isinstance(error, UserError | RunFailedError) else repr(error)
        run.record_failure(reason, diverged=isinstance(error, RunDivergedError))


def _append_output_to(log_path: Path) -> None:
    with log_path.open("a") as file:
        for fd in (1, 2):
            os.dup2(file.fileno(), fd)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
