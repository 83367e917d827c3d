"""Matches the classes of custom data sets by name. Each torchvision `ImageFolder` numbers only its own folders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Subset

from gosgd.trainers.data.summary_line import listed
from gosgd.utils.errors import UserError, suggestion


def class_numbers(dataset: Any) -> dict[str, int]:
    """Return the label of each class name of a data set or loader; empty if the names are unknown.

    Raises:
        UserError: concatenated data sets give one label to different classes, or one class different labels.
    """
    names = getattr(dataset, "classes", None)
    if getattr(dataset, "target_transform", None) is not None:  # the labels no longer index the names
        return {}
    if isinstance(names, list | tuple):
        numbers = getattr(dataset, "class_to_idx", None)
        if isinstance(numbers, Mapping) and list(numbers) == list(names):
            return {str(name): int(number) for name, number in numbers.items()}
        found = {str(name): number for number, name in enumerate(names)}
        return found if len(found) == len(names) else {}
    if isinstance(dataset, Subset | DataLoader):
        return class_numbers(dataset.dataset)
    if not isinstance(dataset, ConcatDataset):
        return {}
    parts = [class_numbers(part) for part in dataset.datasets]
    largest = max(parts, key=len)
    for part in parts:
        if not part.items() <= largest.items():
            raise UserError(
                f"got a ConcatDataset whose parts have the classes [{listed(list(largest))}] and"
                f" [{listed(list(part))}], expected the same classes in each part; add the missing class folders, or"
                " renumber the labels with a target_transform"
            )
    return largest if all(parts) else {}


def class_names(dataset: Any) -> list[str]:
    """Return the names of the labels 0, 1, ...; empty if they are unknown."""
    numbers = class_numbers(dataset)
    return sorted(numbers, key=numbers.__getitem__) if set(numbers.values()) == set(range(len(numbers))) else []


def label_mapping(dataset: Any, names: Sequence[str], origin: str) -> Tensor | None:
    """Return the position in `names` of each label of a data set; None if the labels can stay as they are.

    Raises:
        UserError: the data set has another class.
    """
    own = class_numbers(dataset)
    wanted = {name: number for number, name in enumerate(names)}
    # Additional classes at the end do no harm: their labels are out of range, which every batch is checked for.
    if own.items() <= wanted.items() or wanted.items() <= own.items():
        return None
    mapping = torch.full([max(own.values()) + 1], -1)
    for name, number in own.items():
        if name not in wanted:
            raise UserError(
                f"{origin}: got the class {name!r}, expected one of the model's classes:"
                f" {listed(names)}{suggestion(name, names)}"
            )
        mapping[number] = wanted[name]
    return mapping
