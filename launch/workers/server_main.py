"""Entry point of the parameter server: `server_main RUN_DIRECTORY SHM_DIRECTORY [SNAPSHOTS]`.

Started by the launcher, or by worker 0 if the job has none.
"""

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
    """Run the parameter server until all workers have left the job, and return the exit code."""
    run_dir, shm_dir, *snapshot_args = arguments
    restore_python_path()
    exit_when_launcher_dies()
    log_to_stderr()
    from gosgd.gossip.communication.parameter_server.server_process import serve
    from gosgd.trainers.run_files.loggers import Metrics
    from gosgd.trainers.run_files.run_directory import RunDirectory

    directory = RunDirectory(run_dir)
    directory.guard()
    snapshot_dir = Path(*snapshot_args) if snapshot_args else directory.snapshots
    metrics = Metrics(directory.server_folder() / "metrics.jsonl")
    try:
        serve(shm_dir, SUPERVISOR_ENV in os.environ, snapshot_dir, metrics.write)
    finally:
        metrics.close()
        clean_up_after_launcher(directory.path)  # if the launcher died, the server exits last and must clean up
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
