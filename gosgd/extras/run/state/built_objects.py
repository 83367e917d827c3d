"""Tracks the modules and `GradScaler`s that a script builds, under names that are the same in all processes."""

import linecache
import weakref
import zlib
from collections import Counter
from types import FrameType
from typing import Any

from gosgd.extras.run.call_places import frames_of_script, is_installed, stack

_NAMING_LINES = 2


class BuiltObjects:
    """Names each object by its class and the source lines that built it, and holds only weak references.

    A counter alone would give different names on different ranks, because some modules exist only on rank 0.
    `recent` holds the live objects that have been added since it was last cleared.
    """

    def __init__(self) -> None:
        self._objects: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self.recent: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._call_site_hashes: dict[int, int] = {}
        self._counts: Counter[str] = Counter()

    def add(self, built: Any, frame: FrameType) -> None:
        """Register an object whose constructor is running in `frame`."""
        stack_hash = hash(tuple((id(one.f_code), one.f_lasti) for one in stack(frame)))
        if stack_hash not in self._call_site_hashes:
            user_frames = [one for one in frames_of_script(frame) if not is_installed(one.f_code)][:_NAMING_LINES]
            lines = [linecache.getline(one.f_code.co_filename, one.f_lineno).strip() for one in user_frames]
            self._call_site_hashes[stack_hash] = zlib.crc32(ascii(lines).encode())
        prefix = f"{type(built).__name__}@{self._call_site_hashes[stack_hash]:x}"
        self._counts[prefix] += 1
        name = f"{prefix}-{self._counts[prefix]}"
        self._objects[name] = self.recent[name] = built

    def of_type[T](self, kind: type[T]) -> dict[str, T]:
        """Return the living instances of a class, in the order in which they were built."""
        return {name: one for name, one in list(self._objects.items()) if isinstance(one, kind)}


BUILT = BuiltObjects()
"""The objects that this process has built. patches/constructors.py registers them."""
