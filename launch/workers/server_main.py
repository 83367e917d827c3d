"""Entry point of the parameter server: `server_main RUN_DIRECTORY SHM_DIRECTORY [SNAPSHOTS]`.

Started by the launcher, or under torchrun by worker 0.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.process_setup import (
    SUPERVISOR_ENV,
    clean_up_after_launcher,
    exit_when_launcher_dies,
    log_to_stderr,
    restore_python_path,
)


def main(arguments: Sequence[str]) -> int:
    """Serve the central weights until all workers have left, and return the exit code."""
    run, job, *snapshots = arguments
    restore_python_path()
    exit_when_launcher_dies()
    log_to_stderr()
    from gosgd.gossip.communication.parameter_server.server_process import serve
    from gosgd.trainers.run_files.loggers import Metrics
    from gosgd.trainers.run_files.run_directory import RunDirectory

    directory = RunDirectory(run)
    folder = Path(*snapshots) if snapshots else directory.snapshots
    metrics = Metrics(directory.server_folder() / "metrics.jsonl")
    try:
        serve(job, SUPERVISOR_ENV in os.environ, folder, metrics.write)
    finally:
        metrics.close()
        clean_up_after_launcher(directory.path)  # the server's lock kept the last worker from cleaning up
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
