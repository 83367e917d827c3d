"""Matches classes across custom datasets by name, because each torchvision `ImageFolder` numbers them independently."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Subset

from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError, suggestion


def get_class_to_idx(dataset: Any) -> dict[str, int]:
    """Return the class-name-to-label mapping of a dataset or loader; empty if the names are unknown."""
    names = getattr(dataset, "classes", None)
    if getattr(dataset, "target_transform", None) is not None:  # transformed labels may not match `classes`
        return {}
    if isinstance(names, list | tuple):
        class_to_idx = getattr(dataset, "class_to_idx", None)
        if isinstance(class_to_idx, Mapping) and list(class_to_idx) == list(names):
            return {str(name): int(label) for name, label in class_to_idx.items()}
        label_by_name = {str(name): label for label, name in enumerate(names)}
        return label_by_name if len(label_by_name) == len(names) else {}
    if isinstance(dataset, Subset | DataLoader):
        return get_class_to_idx(dataset.dataset)
    if not isinstance(dataset, ConcatDataset):
        return {}
    mappings = [get_class_to_idx(part) for part in dataset.datasets]
    largest_mapping = max(mappings, key=len)
    for part in mappings:
        if not part.items() <= largest_mapping.items():
            raise UserError(
                f"got a ConcatDataset whose parts have the classes [{name_list(list(largest_mapping))}] and"
                f" [{name_list(list(part))}], expected the same classes in each part; add the missing class folders, or"
                " renumber the labels with a target_transform"
            )
    return largest_mapping if all(mappings) else {}


def class_names(dataset: Any) -> list[str]:
    """Return the class names in label order, or an empty list if they are unknown."""
    class_to_idx = get_class_to_idx(dataset)
    return (
        sorted(class_to_idx, key=class_to_idx.__getitem__)
        if set(class_to_idx.values()) == set(range(len(class_to_idx)))
        else []
    )


def label_mapping(dataset: Any, names: Sequence[str], origin: str) -> Tensor | None:
    """Return a lookup table from the dataset's labels to indices in `names`, or None if no remapping is needed."""
    dataset_labels = get_class_to_idx(dataset)
    model_labels = {name: label for label, name in enumerate(names)}
    # If one class list only adds classes to the other, the shared classes already have the same indices.
    if dataset_labels.items() <= model_labels.items() or model_labels.items() <= dataset_labels.items():
        return None
    lookup_table = torch.full([max(dataset_labels.values()) + 1], -1)
    for name, label in dataset_labels.items():
        if name not in model_labels:
            raise UserError(
                f"{origin}: got the class {name!r}, expected one of the model's classes:"
                f" {name_list(names)}{suggestion(name, names)}"
            )
        lookup_table[label] = model_labels[name]
    return lookup_table
