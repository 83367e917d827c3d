"""Checks whether a run directory already contains a finished run.

A restarted Kubernetes pod runs this check first, so that it does not wait for peers that have already finished:

    python -m gosgd.launch.cluster.finished_run RUN_DIR CONFIGURATION
"""

import sys
from pathlib import Path

import yaml

from gosgd.configs import load
from gosgd.extras.run.config import ScriptRun
from gosgd.extras.run.launcher.script_plan import stored_run
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

JobConfig = RunConfig | ScriptRun


def is_finished(run: JobConfig, directory: RunDirectory) -> bool:
    """Return whether `directory` holds a completed run with the same stopping settings (or script) as `run`."""
    if isinstance(run, ScriptRun):
        is_same_job = stored_run(directory).script == run.script
    else:
        train, stored = run.train, load(directory.resolved, [], RunConfig).config.train
        is_same_job = (train.steps, train.epochs, train.monitor) == (stored.steps, stored.epochs, stored.monitor)
    return is_same_job and directory.summary_of_last_job().get("interrupted") is False


def main(folder: str, configuration: str) -> int:
    """Return the exit code 0 if the job is finished, and 1 otherwise."""
    is_script = "script" in yaml.safe_load(Path(configuration).read_text("utf-8"))
    run = load(configuration, [], ScriptRun).config if is_script else load(configuration, [], RunConfig).config
    return 0 if is_finished(run, RunDirectory(folder)) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
