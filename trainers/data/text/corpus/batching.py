"""Batches texts by size, to keep the tokenizer's threads busy while bounding its memory use."""

from collections.abc import Callable, Iterable, Iterator


def batch_by_size[Item](items: Iterable[Item], size_fn: Callable[[Item], int], size: int) -> Iterator[list[Item]]:
    """Group items into lists, closing each list once its total size reaches `size`. The last list may be empty."""
    batch: list[Item] = []
    total_size = 0
    for item in items:
        batch.append(item)
        total_size += size_fn(item)
        if total_size >= size:
            yield batch
            batch = []
            total_size = 0
    yield batch
