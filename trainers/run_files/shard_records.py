"""Records the size and class counts of each worker's data shard, and reads back each worker's final metrics."""

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from gosgd.trainers.data.shards import ShardContents
from gosgd.trainers.run_files.run_directory import RunDirectory, read_json_object, read_last_line, read_lines
from gosgd.utils.atomic_files import to_json, write_atomically

_SHARDS_FILE = "shards.json"


class ShardResult(NamedTuple):
    """Results for one worker's data shard at the end of a job.

    Attributes:
        metrics: test metrics of the worker's own final model; empty if the worker did not finish or its log is remote.
    """

    samples: int | None
    step_share: float | None  # this worker's fraction of all workers' steps
    metrics: dict[str, float | None]


def write_shards(directory: RunDirectory, shards: Sequence[ShardContents], class_names: Sequence[str]) -> None:
    """Write shards.json, ignoring disk errors. If there are no shards, delete any stale file from an earlier job."""
    path = directory.path / _SHARDS_FILE
    with contextlib.suppress(OSError):
        if shards:
            text = to_json(
                {"class_names": list(class_names), "shards": [dataclasses.asdict(shard) for shard in shards]}
            )
            write_atomically(path, lambda temp_path: temp_path.write_text(text + "\n"))
        else:
            path.unlink(missing_ok=True)


def read_shard_results(directory: RunDirectory) -> list[ShardResult]:
    """Return a finished job's per-shard results in rank order, or [] if the data was not partitioned."""
    step_fractions = dict(enumerate(read_last_line(directory.metrics).get("step_shares", [])))
    final_step = directory.read_environment().get("steps", 0)
    if directory.stored_summary().get("stopped_early"):
        # Asynchronous workers stop early at different steps. All that reached the last periodic evaluation finished.
        final_step = min((record["step"] for record in read_lines(directory.metrics)[-2:]), default=final_step)
    results = []
    for rank, shard in enumerate(read_json_object(directory.path / _SHARDS_FILE).get("shards", [])):
        record = read_last_line(directory.path / "workers" / str(rank) / "metrics.jsonl")
        has_finished = max(record.get("step", 0), record.get("job_step", 0)) >= final_step
        result = record.get("all_samples", record)
        metrics = {name.removeprefix("test_"): value for name, value in result.items() if name.startswith("test_")}
        results.append(ShardResult(shard["samples"], step_fractions.get(rank), metrics if has_finished else {}))
    return results
