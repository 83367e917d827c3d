"""Pickles objects that workers cannot import, such as classes defined in a notebook, and gives them import paths."""

import contextlib
import functools
import hashlib
import inspect
import re
import sys
import uuid
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

import cloudpickle
import numpy as np
import torch

from gosgd.configs import stored_objects
from gosgd.utils.atomic_files import make_private_dir

_DIGEST_LENGTH = 10
_CODE_ATTRIBUTES = (
    "code",
    "consts",
    "names",
    "varnames",
    "freevars",
    "argcount",
    "kwonlyargcount",
    "flags",
    "exceptiontable",
)
_VOLATILE_ATTRIBUTES = re.compile(
    r"_cloudpickle_submodules|__(file|firstlineno|slotnames|signature|pydantic_(?!fields__)\w+)__"
)
"""Attributes left out of digests, because they depend on source location, memory addresses or cached state."""


class ObjectStore:
    """Stores the Python objects referenced by a configuration in `directory`/objects."""

    def __init__(self, directory: Path) -> None:
        self._folder = directory / stored_objects.OBJECTS_DIR
        self._store_id = uuid.uuid4().hex

    def import_path_for(self, value: Any) -> str:
        """Return an import path (`module:name`) for an object, pickling the object if workers cannot import it."""
        if path := _import_path(value):
            return path
        unwrapped = value.func if isinstance(value, functools.partial) else value
        label = "matrix" if isinstance(value, np.ndarray) else getattr(unwrapped, "__name__", type(unwrapped).__name__)
        name = f"{re.sub('[^A-Za-z0-9_]', '', label)}_{digest(value)}"
        base_path = make_private_dir(self._folder) / name
        if isinstance(value, np.ndarray):
            np.save(base_path.with_suffix(".npy"), value, allow_pickle=False)
        else:
            with base_path.with_suffix(stored_objects.PICKLE_SUFFIX).open("wb") as file:
                _CopyingPickler(file, self._store_id).dump(value)
            with contextlib.suppress(OSError, TypeError):  # Python does not keep the source of every object
                base_path.with_suffix(".txt").write_text(inspect.getsource(unwrapped), encoding="utf-8")
        return f"{stored_objects.MODULE_NAME}:{name}"


def digest(value: Any) -> str:
    """Return a digest of an object's code and of all values that it uses.

    Unlike a hash of a regular pickle, it is the same in every process, so reports can tell that two runs are alike.
    """
    hasher = hashlib.sha256()
    _CanonicalPickler(SimpleNamespace(write=hasher.update)).dump(value)
    return hasher.hexdigest()[:_DIGEST_LENGTH]


def _import_path(value: Any) -> str | None:
    module, name = getattr(value, "__module__", ""), getattr(value, "__qualname__", "")
    target = sys.modules.get(module)
    if module == "__main__" or getattr(target, "__spec__", None) is None:
        return None
    for part in name.split("."):
        target = getattr(target, part, None)
    return f"{module}:{name}" if target is value else None


class _ClassIdPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickler with a hook to replace the random ID that cloudpickle assigns to classes pickled by value."""

    def class_id(self, original_id: str) -> str:
        return original_id

    def reducer_override(self, value: Any) -> Any:
        reduction = super().reducer_override(value)
        if not isinstance(value, type) or reduction is NotImplemented or len(reduction) == 2:  # pickled by reference
            return reduction
        constructor, (*definition, class_id, extra), *state = reduction
        return (constructor, (*definition, self.class_id(class_id), extra), *state)


class _CopyingPickler(_ClassIdPickler):
    """Pickles classes under new IDs, so that unpickling creates a copy of each class.

    With the original ID, unpickling in the same process makes cloudpickle overwrite the methods of the user's class
    with copies, which no longer see changes to the notebook's global variables.
    """

    def __init__(self, file: Any, identity: str) -> None:
        super().__init__(file)
        self._store_id = identity

    def class_id(self, original_id: str) -> str:
        return f"{original_id}-{self._store_id}"


class _CanonicalPickler(_ClassIdPickler):
    """Deterministic pickler for hashing: equal definitions give equal bytes in any process. Output is not loadable."""

    def class_id(self, original_id: str) -> str:
        return ""

    def persistent_id(self, value: Any) -> Any:
        """Return a stand-in for `value` that pickles identically in every process, or None if none is needed."""
        if type(value) is str:  # pickle memoizes strings by identity, so make equal strings identical
            return sys.intern(value)
        if type(value) in (set, frozenset):
            return sorted(value, key=repr)
        if type(value) is dict and any(map(_is_volatile_attribute, value)):
            return {key: entry for key, entry in value.items() if not _is_volatile_attribute(key)}
        if isinstance(value, CodeType):
            return [getattr(value, f"co_{name}", None) for name in _CODE_ATTRIBUTES]
        if isinstance(value, torch.Tensor) and not torch.nn.parameter.is_lazy(value) and value.layout == torch.strided:
            # Hash the values, because a pickled tensor also contains its memory address.
            raw_bytes = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
            return [str(value.dtype), list(value.shape), value.requires_grad, raw_bytes]
        return None


def _is_volatile_attribute(key: Any) -> bool:
    return isinstance(key, str) and _VOLATILE_ATTRIBUTES.fullmatch(key) is not None
