"""Entry point of the launcher that `gosgd.train` starts: `launcher_main FOLDER`.

The launcher reads request.json from FOLDER and writes outcome.json to it.
"""

from __future__ import annotations

import functools
import io
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gosgd.configs import stored_objects
from gosgd.configs.user_code_location import format_user_error, is_user_error
from gosgd.launch import process_setup
from gosgd.launch.errors import RunFailedError, convert_path_errors
from gosgd.launch.rendezvous.launch_targets import LaunchTarget, launch
from gosgd.utils.secret_options import mask_remembered

if TYPE_CHECKING:
    from gosgd.launch.python_api.requested_run import RequestedRun

CALLER_PID_ENV = "GOSGD_CALLER"  # PID of the process that called `gosgd.train`
REQUEST_FILE, OUTCOME_FILE = "request.json", "outcome.json"


class TrainRequest(NamedTuple):
    """The arguments for `gosgd train`, and the directories to search for pickled user objects."""

    config: str
    overrides: list[str]
    workers: int | None
    resume: str
    search_dirs: list[str]


class TrainOutcome(NamedTuple):
    """The run directory, or an error message (`user_error` for invalid input, `failure` for a failed run)."""

    directory: str = ""
    user_error: str = ""
    failure: str = ""


def main(folder: Path) -> None:
    """Run the job described in `folder`/request.json. If the parent process dies, the workers checkpoint and exit."""
    process_setup.restore_python_path()
    process_setup.restore_standard_streams()
    process_setup.fork_by_default()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")  # as the calling process decodes them
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # SIG_IGN may have been inherited from the caller
    process_setup.prctl(process_setup.PR_SET_PDEATHSIG, signal.SIGTERM)
    try:
        if _is_caller_alive():
            outcome = _run_request(TrainRequest(*json.loads((folder / REQUEST_FILE).read_text())))
            (folder / OUTCOME_FILE).write_text(json.dumps(outcome))
    finally:
        if not _is_caller_alive():
            shutil.rmtree(folder, ignore_errors=True)


def _is_caller_alive() -> bool:
    return os.getppid() == int(os.environ[CALLER_PID_ENV])


def _run_request(request: TrainRequest) -> TrainOutcome:
    try:
        with convert_path_errors():
            return TrainOutcome(directory=str(_train(request)))
    except RunFailedError as error:
        return TrainOutcome(failure=mask_remembered(str(error)))
    except Exception as error:
        if not is_user_error(error):
            raise
        return TrainOutcome(user_error=mask_remembered(format_user_error(error)))


def _train(request: TrainRequest) -> Path:
    """Run the job to completion and return its run directory."""
    for directory in request.search_dirs:
        stored_objects.add_to_search_path(Path(directory))

    @functools.cache
    def get_requested_run() -> RequestedRun:
        # Import lazily, so that this slow import overlaps with the startup of the process that forks the workers.
        from gosgd.launch.python_api.requested_run import RequestedRun

        return RequestedRun(request.config, request.overrides, request.workers, request.resume)

    launch(lambda: get_requested_run().job_definition, LaunchTarget())
    return get_requested_run().finished_directory()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    process_setup.end_process(0)
