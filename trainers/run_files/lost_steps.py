"""Reads `workers/K/unsaved.json`, which exists from a stop signal until the worker's checkpoint is written."""

from collections.abc import Container
from typing import Any

from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object

UNSAVED_FILE = "workers/{}/unsaved.json"


def describe_loss(record: dict[str, Any]) -> str:
    return "steps {first} to {last} of worker {worker} are lost: {cause}".format_map(record)


def describe_lost_steps(directory: RunDirectory, ranks: Container[int | None] | None = None) -> list[str]:
    """Return a line for each worker that the latest job has left unsaved. These workers must have exited."""
    records = map(read_json_object, sorted(directory.path.glob(UNSAVED_FILE.format("*"))))
    return [
        describe_loss(record)
        for record in records
        if record.get("job") == directory.job_number() and (ranks is None or record["worker"] in ranks)
    ]
