"""Previews the size and the class distribution of each worker's data shard."""

from collections.abc import Sequence

from gosgd.launch.output import number, table
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data, split_options
from gosgd.trainers.data.custom.custom_dataset import reload_worker_shard
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.shards import count_shard_samples, shard_indices
from gosgd.utils.errors import clip, one_line

_MAX_CLASS_COLUMNS = 12
_TOP_CLASSES_SHOWN = 3


def describe_shards(run: RunConfig, data: Data) -> str | None:
    """Tabulate each worker's sample count per class. Return None if the `data.partition` option is not set."""
    partition = split_options(run.data).partition
    workers = run.run.workers
    if partition is None:
        return None
    if isinstance(partition, OwnConfig):
        shards = [count_shard_samples(reload_worker_shard(run.data, rank, workers)) for rank in range(workers)]
    else:
        shards = [count_shard_samples(data, shard) for shard in shard_indices(data, partition, workers, run.seed)]
    num_classes = max(len(shard.classes or ()) for shard in shards)
    names = data.class_names if len(data.class_names) == num_classes else list(map(str, range(num_classes)))
    names = [clip(one_line(name), 16) for name in names]
    rows = [["worker", "samples", *(names if num_classes <= _MAX_CLASS_COLUMNS else ["classes", "the largest"])]]
    for rank, shard in enumerate(shards):
        cells = [str(rank), number(shard.samples, ","), *_class_cells(shard.classes or [], names)]
        rows.append(cells + ["-"] * (len(rows[0]) - len(cells)))
    return f"The shards{', with their samples of each class' if num_classes else ''}:\n\n{table(rows)}"


def _class_cells(counts: Sequence[int], names: Sequence[str]) -> list[str]:
    if len(names) <= _MAX_CLASS_COLUMNS or not counts:
        return [f"{count:,}" for count in counts]
    ranked_labels = sorted((label for label, count in enumerate(counts) if count), key=lambda label: -counts[label])
    return [
        f"{len(ranked_labels):,}",
        "; ".join(f"{names[label]}: {counts[label]:,}" for label in ranked_labels[:_TOP_CLASSES_SHOWN]),
    ]
