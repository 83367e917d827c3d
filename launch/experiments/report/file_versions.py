"""Distinguishes runs that were trained with different versions of the user's code or data."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from gosgd.launch.experiments.report.run_reader import RunData
from gosgd.launch.jobs.file_digests import DIGEST_SEPARATOR

FILE_VERSIONS_KEY = "changed files"
"""Key added to a run's configuration, with a value such as `model.py v2`, so that the report separates versions."""


def changed_files(runs: Sequence[RunData]) -> dict[str, list[str]]:
    """Map each code or data file that changed between or during the runs to its content hashes, oldest first."""
    versions: defaultdict[str, list[str]] = defaultdict(list)
    for run in sorted(runs, key=lambda run: run.began):
        for name, digests in run.files.items():
            versions[name] = list(dict.fromkeys([*versions[name], *digests.split(DIGEST_SEPARATOR)]))
    return {name: digests for name, digests in sorted(versions.items()) if len(digests) > 1}


def with_file_versions(runs: Sequence[RunData]) -> list[RunData]:
    """Tag each run with its file versions, such as `model.py v2`, so that different versions are not averaged."""
    digests_by_file = changed_files(runs)

    def version_label(run: RunData, name: str) -> str:
        versions = [digests_by_file[name].index(digest) + 1 for digest in run.files[name].split(DIGEST_SEPARATOR)]
        return f"{name} {' then '.join(f'v{number}' for number in versions)}"

    labels = [", ".join(version_label(run, name) for name in digests_by_file if name in run.files) for run in runs]
    return [
        replace(run, config=run.config | {FILE_VERSIONS_KEY: label}) if label else run
        for run, label in zip(runs, labels, strict=True)
    ]
