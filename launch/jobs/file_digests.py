"""Digests of the code and data with which a run has trained, so that different versions are never taken for seeds."""

from __future__ import annotations

import re
from pathlib import Path

from gosgd.configs.loader import flatten
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import FilesConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

PATH_KEY = re.compile(r"(data|model|task)\.(.*[._])?(path|root|dir|folder|file|tokenizer)s?|train\.init_from")
"""Keys whose values are paths, and so may differ among hosts."""
CHANGED_TO = ">"
"""Joins the digests of a file that has changed during a run."""
_USERS_OBJECT = re.compile(r"[\w.]+:[\w.]+")
_OTHER_FILE_KEYS = ("exchange.schedule", "data.labels", "data.test_labels")


def file_digests(run: RunConfig, output: Path) -> dict[str, str]:
    """Return a digest for each module, data file and matrix of the user that a configuration names.

    Args:
        output: the folder of the run or the sweep. A path that contains it is left out, because every run changes it.
    """
    has_published_data = isinstance(run.data, FilesConfig)  # their folder may hold other data sets too
    settings = flatten(run.model_dump(mode="json", exclude={"data": {"root"}} if has_published_data else None))
    texts = {key: value for key, value in settings.items() if isinstance(value, str)}
    modules = [value.partition(":")[0] for value in texts.values() if _USERS_OBJECT.fullmatch(value)]
    named = [value for key, value in texts.items() if PATH_KEY.fullmatch(key) or key in _OTHER_FILE_KEYS]
    paths = {path: path for path in named if not output.resolve().is_relative_to(Path(path).resolve())}
    # Files that only the code names are left out: it may write them.
    return LocalFiles.of_components(modules, {}).code | LocalFiles.of_components([], paths).data


def recorded_digests(directory: RunDirectory) -> dict[str, str]:
    """Return the digests in `env.json`. Runs from before gosgd 0.7 have none."""
    return dict(directory.read_environment().get("files", {}))


def with_changes(recorded: dict[str, str], current: dict[str, str]) -> dict[str, str]:
    """Add the current digests to those of a run, so that a run with two versions of a file matches neither."""
    merged = current | recorded
    for name, digest in current.items():
        if not merged[name].endswith(digest):
            merged[name] += CHANGED_TO + digest
    return merged
