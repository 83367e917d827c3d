"""Finds an EMA of the weights that is stored in a list or dictionary of tensors, as in diffusers."""

import functools
import gc
import itertools
import operator
from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

from gosgd.extras.run.journal.stand_ins import is_plain


def only_copy_of(parameters: Sequence[Tensor]) -> Any:
    """Return the list or dictionary that holds a copy of each parameter, or an empty list unless there is exactly one.

    Multiple copies are ignored, because they could not be matched across ranks.
    """
    layouts = [[one.shape for one in parameters], [one.shape for one in parameters if one.requires_grad]]
    lengths, addresses = {len(layout) for layout in layouts} - {0}, {one.data_ptr() for one in parameters}
    found = {}
    for candidate in _objects_of_types([list, dict]):
        if len(candidate) in lengths:
            tensors = _values(candidate)
            if all(map(_may_be_average, tensors)) and [one.shape for one in tensors] in layouts:
                found[tensors[0].data_ptr()] = candidate
    copies = [candidate for address, candidate in found.items() if address not in addresses]
    return copies[0] if len(copies) == 1 else []


def _objects_of_types(types: Iterable[type]) -> list[Any]:
    """Return all objects in the process whose type is in `types`.

    `gc.get_objects` also returns tuples that other threads are still building. Such a thread raises a `SystemError` if
    it resumes while anything else references its tuple. The objects are therefore fetched, filtered and released in a
    single call that runs no Python code, and so never releases the GIL.
    """
    objects: list[Any] = []
    found: list[Any] = []
    fetched_later = itertools.chain.from_iterable(itertools.starmap(gc.get_objects, [()]))
    filtered_later = itertools.compress(objects, map(set(types).__contains__, map(type, objects)))
    stages = [
        functools.partial(objects.extend, fetched_later),
        functools.partial(found.extend, filtered_later),
        objects.clear,
    ]
    list(map(operator.methodcaller("__call__"), stages))
    return found


def _values(container: Any) -> list[Any]:
    return list(container.values() if isinstance(container, dict) else container)


def _may_be_average(value: Any) -> bool:
    """Return whether a value may be part of an EMA. Parameters and views of memory-mapped checkpoints are not."""
    return type(value) is Tensor and is_plain(value) and value.untyped_storage().resizable()
