"""A cheap digest of a training set, by which the workers that divide it check that they have the same one.

It has exact checksums of what is known without reading a sample, and sketches of a few samples.
"""

import zlib
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from gosgd.trainers.data.sample_sketch import Sketch, sketch, sketches_differ
from gosgd.trainers.data.sampling.samples import DatasetSource, SampleSource, class_labels
from gosgd.trainers.torch_settings.rng_state import temporary_seed

_PROBES = 8
_READS = 3
"""A transform may have its own random generator. A field that changes between these reads says nothing."""
_ELEMENTS_IN_MEMORY = 1 << 20
_STRETCHES, _STRETCH_LENGTH = 64, 1024
_TOLERANCE = 1e-2
"""Of floats and pixels, because hosts may also decode images differently."""

type Digest = dict[str, Any]


def training_digest(source: SampleSource) -> Digest:
    labels = class_labels(source)
    exact: dict[str, int] = {"size": len(source)}
    if labels is not None:
        exact["labels"] = _checksum(labels.cpu())
    if not isinstance(source, DatasetSource):
        return {"exact": exact, "fields": {"inputs": [_sketch_rows(source.x)]}}
    dataset, depth = source.dataset, 0
    while isinstance(dataset, Subset):
        exact[f"subset {depth}"] = _checksum(dataset.indices)
        dataset, depth = dataset.dataset, depth + 1
    fields = source.read(partial(_probe, source.dataset)) if len(source) else {}
    if type(dataset) is TensorDataset:
        dense = [tensor for tensor in dataset.tensors if tensor.layout == torch.strided]
        fields["tensors"] = list(map(_sketch_rows, dense))
    return {"exact": exact, "fields": fields}


def token_digest(size: int, **arrays: Any) -> Digest:
    """Return the digest of `size` samples of text, which are cut from arrays of integers that may be on a slow disk."""
    exact = {"size": size}
    for name, array in arrays.items():
        length = min(len(array), _STRETCH_LENGTH)
        starts = np.linspace(0, len(array) - length, _STRETCHES, dtype=np.int64)
        stretches = array[(starts[:, None] + np.arange(length)).ravel()]
        exact[name] = _checksum(np.append(stretches.astype(np.int64), len(array)))
    return {"exact": exact, "fields": {}}


def digests_differ(own: Digest, other: Digest) -> bool:
    return any(own["exact"][name] != other["exact"][name] for name in own["exact"].keys() & other["exact"]) or any(
        _field_differs(own["fields"][name], other["fields"][name]) for name in own["fields"].keys() & other["fields"]
    )


def _field_differs(own: list[Sketch], other: list[Sketch]) -> bool:
    return any(sketches_differ(one, its, one["tolerance"]) for one, its in zip(own, other, strict=False))


def _checksum(numbers: Any) -> int:
    return zlib.crc32(torch.as_tensor(numbers, dtype=torch.int64).cpu().numpy().tobytes())


def _sketch_rows(tensor: Tensor) -> Sketch:
    return _sketch_values(tensor[:: max(1, tensor.numel() // _ELEMENTS_IN_MEMORY)])


def _sketch_values(tensor: Tensor) -> Sketch:
    is_exact = not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.uint8)
    return sketch(tensor) | {"tolerance": 1e-12 if is_exact else _TOLERANCE}


def _probe(dataset: Any) -> dict[str, list[Sketch]]:
    """Return the sketches of each field of some samples. The global random generators are the same on all workers."""
    reads: list[dict[str, list[Sketch]]] = []
    for _ in range(_READS):
        reads.append({})
        with temporary_seed(0, torch.device("cpu")):
            for index in np.unique(np.linspace(0, len(dataset) - 1, _PROBES, dtype=int)).tolist():
                for path, values in _fields(_sample(dataset, index), "sample"):
                    reads[-1].setdefault(path, []).append(_sketch_values(values))
    return {path: field for path, field in reads[0].items() if all(read.get(path) == field for read in reads)}


def _sample(dataset: Any, index: int) -> Any:
    """Read as a DataLoader does."""
    getitems = getattr(dataset, "__getitems__", None)
    return dataset[index] if getitems is None else getitems([index])


def _fields(value: Any, path: str) -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        if value.layout == torch.strided and not value.is_nested:
            yield path, value
    elif isinstance(value, str):
        if not value.startswith("/"):  # hosts may keep the same file in different folders
            yield path, torch.tensor(zlib.crc32(value.encode(errors="replace")), device="cpu")
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _fields(item, f"{path}.{key}")
    elif isinstance(value, list | tuple) and not all(isinstance(item, int) for item in value):
        for index, item in enumerate(value[:_PROBES]):
            yield from _fields(item, f"{path}.{index}")
    elif isinstance(value, int | float | list | tuple) or hasattr(value, "__array_interface__"):  # also PIL's images
        array = np.array(value)
        if array.dtype.kind in "biuf":
            dtype = np.uint8 if array.dtype == np.uint8 else np.float64 if array.dtype.kind == "f" else np.int64
            yield path, torch.from_numpy(array.astype(dtype))
