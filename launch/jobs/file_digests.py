"""Hashes a run's code and data files, so that reports average only over runs that used identical files."""

import re
from pathlib import Path

from gosgd.configs.loader import flatten
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import FilesConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

PATH_KEY_REGEX = re.compile(
    r"(data|model|task)\.(.*[._])?(path|root|dir|folder|file|tokenizer)s?|train\.init_from|loop\.data_(path|root|dir|file)"
)
"""Matches config keys whose values are file paths, which may differ between hosts."""
DIGEST_SEPARATOR = ">"  # a file that was edited during a run is recorded as "old_hash>new_hash"
_IMPORT_PATH_PATTERN = re.compile(r"[\w.]+:[\w.]+")
_OTHER_FILE_KEYS = ("exchange.schedule", "data.labels", "data.test_labels")


def file_digests(run: RunConfig, output: Path) -> dict[str, str]:
    """Return a digest of each user module, data file and mixing matrix file referenced by the configuration.

    Args:
        output: the output directory. It and its parent folders are not hashed, because every run writes to them.
    """
    is_builtin_dataset = isinstance(run.data, FilesConfig)  # `data.root` may also hold unrelated datasets
    settings = flatten(run.model_dump(mode="json", exclude={"data": {"root"}} if is_builtin_dataset else None))
    string_settings = {key: value for key, value in settings.items() if isinstance(value, str)}
    modules = [value.partition(":")[0] for value in string_settings.values() if _IMPORT_PATH_PATTERN.fullmatch(value)]
    referenced_paths = [
        value for key, value in string_settings.items() if PATH_KEY_REGEX.fullmatch(key) or key in _OTHER_FILE_KEYS
    ]
    paths = {path: path for path in referenced_paths if not output.resolve().is_relative_to(Path(path).resolve())}
    # Hash only data paths from the config. Paths that appear as string literals in user code may be output files.
    return LocalFiles.from_components(modules, {}).code | LocalFiles.from_components([], paths).data


def recorded_digests(directory: RunDirectory) -> dict[str, str]:
    """Return the code and data digests stored in the run's `env.json`. Runs from before gosgd 0.7 have none."""
    return dict(directory.read_environment().get("files", {}))


def merge_digests(stored_digests: dict[str, str], current_digests: dict[str, str]) -> dict[str, str]:
    """Merge file hashes, recording a changed file as "old>new" to show that the run trained on both versions."""
    merged_digests = current_digests | stored_digests
    for name, digest in current_digests.items():
        if not merged_digests[name].endswith(digest):
            merged_digests[name] += DIGEST_SEPARATOR + digest
    return merged_digests
