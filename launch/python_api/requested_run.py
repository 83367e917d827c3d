"""Checks that `gosgd.train` returns only a finished run of the requested configuration."""

from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.errors import RunFailedError
from gosgd.launch.jobs.config_on_resume import changed_settings
from gosgd.launch.jobs.load_config import resolve_run_dir, stored_config
from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


class RequestedRun:
    """Detects whether a `gosgd.train` run was interrupted, or had already finished with different settings."""

    def __init__(self, config: str, overrides: Sequence[str], workers: int | None, resume: str) -> None:
        self.job_definition = YamlJobDefinition(config=config, overrides=overrides, workers=workers, resume=resume)
        loaded = self.job_definition.read()
        self._config = loaded.config
        self._directory = RunDirectory(resolve_run_dir(loaded, resume))
        self._previous_job_number = self._directory.job_number()

    def finished_directory(self) -> Path:
        """Return the run directory after the launcher has ended without an error.

        Raises:
            RunFailedError: a signal has stopped the job.
            UserError: nothing was trained, because the directory already held a finished run with different settings.
        """
        directory = self._directory
        if directory.summary_of_last_job().get("interrupted", True):
            raise RunFailedError(f"a signal has stopped the job in {directory.path}; continue with --resume auto")
        stored = stored_config(directory) if directory.job_number() == self._previous_job_number else None
        if stored is not None and (changes := changed_settings(stored, self._config)):
            raise UserError(
                f"run.dir: got {directory.path}, which has finished with different settings ({changes[0]}); expected a"
                " new directory, or more steps or epochs to continue this run"
            )
        return directory.path.absolute()
