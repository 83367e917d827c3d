"""Distinguishes runs that were trained with different versions of the user's code or data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from gosgd.launch.jobs.file_digests import DIGEST_SEPARATOR
from gosgd.launch.report.run_reader import RunData

FILE_VERSIONS_KEY = "changed files"
"""Synthetic configuration key that holds the versions of a run's code and data files."""


def changed_files(runs: Sequence[RunData]) -> dict[str, list[str]]:
    """Map each file that changed between or during the runs to its digests, oldest first."""
    versions: defaultdict[str, list[str]] = defaultdict(list)
    for run in sorted(runs, key=lambda run: run.began):
        for name, digests in run.files.items():
            versions[name] = list(dict.fromkeys([*versions[name], *digests.split(DIGEST_SEPARATOR)]))
    return {name: digests for name, digests in sorted(versions.items()) if len(digests) > 1}


def with_file_versions(runs: Sequence[RunData]) -> list[RunData]:
    """Add a label such as `model.py v2` to each run's configuration, so that versions are grouped separately."""
    digests_by_file = changed_files(runs)

    def version_label(run: RunData, name: str) -> str:
        versions = [digests_by_file[name].index(digest) + 1 for digest in run.files[name].split(DIGEST_SEPARATOR)]
        return f"{name} {' then '.join(f'v{number}' for number in versions)}"

    labels = [", ".join(version_label(run, name) for name in digests_by_file if name in run.files) for run in runs]
    return [
        replace(run, config=run.config | {FILE_VERSIONS_KEY: label}) if label else run
        for run, label in zip(runs, labels, strict=True)
    ]
