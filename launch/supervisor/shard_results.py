"""Formats the final per-worker results of a job in which each worker trains on its own shard of the dataset."""

import textwrap
from statistics import median

from gosgd.launch.output import metric_format, number, table
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.shard_records import read_shard_results

_MAX_STEP_IMBALANCE = 1.5  # warn if one data shard gets more than this many times the steps of another
_MAX_ROWS = 8


def format_shard_results(directory: RunDirectory, split: str = "held-out data") -> str:
    """Return a table of each worker's dataset size, share of all steps and metrics, or "" without `data.partition`."""
    results = read_shard_results(directory)
    if not results:
        return ""
    metric_names = list(dict.fromkeys(name for result in results for name in result.metrics))
    formats = [",.0f", ".1%", *map(metric_format, metric_names)]
    values: dict[str, list[float | None]] = {
        str(rank): [result.samples, result.step_share, *map(result.metrics.get, metric_names)]
        for rank, result in enumerate(results)
    }
    heading = "worker"
    if len(results) > _MAX_ROWS:
        heading = f"{len(results)} workers"
        columns = [[value for value in column if value is not None] for column in zip(*values.values(), strict=True)]
        values = {
            "min": [min(column, default=None) for column in columns],
            "median": [median(column) if column else None for column in columns],
            "max": [max(column, default=None) for column in columns],
        }
    rows = [[heading, "samples", "share of steps", *(name.replace("_", " ") for name in metric_names)]]
    rows += [[label, *map(number, row, formats)] for label, row in values.items()]
    title = f"data shards, and local models on {split}" if metric_names else "data shards"
    text = f"{title}\n{textwrap.indent(table(rows), '  ')}\n"
    step_fractions = [result.step_share for result in results if result.step_share is not None]
    if step_fractions and max(step_fractions) > _MAX_STEP_IMBALANCE * min(step_fractions):
        text += (
            f"warning: the data shards got between {min(step_fractions):.1%} and {max(step_fractions):.1%} of the"
            " steps, so they are weighted unequally;\n"
            "  a synchronous method, such as persyn, weights them equally\n"
        )
    return text
