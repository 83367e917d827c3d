"""The modules and scalers that a script has built, with names that are the same in all of its processes."""

from __future__ import annotations

import linecache
import weakref
import zlib
from collections import Counter
from types import FrameType
from typing import Any, TypeVar

from gosgd.extras.run.call_places import frames_of_script, is_installed, stack

T = TypeVar("T")
_NAMING_LINES = 2


class BuiltObjects:
    """Names each object by its class and the lines that have built it, and keeps none alive.

    A running number alone would not do, because some modules exist only on rank 0.

    Attributes:
        recent: the living objects that have been added since this was last cleared.
    """

    def __init__(self) -> None:
        self._objects: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self.recent: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._places: dict[int, int] = {}
        self._counts: Counter[str] = Counter()

    def add(self, built: Any, frame: FrameType) -> None:
        """Register an object whose constructor is running in a frame."""
        calls = hash(tuple((id(one.f_code), one.f_lasti) for one in stack(frame)))
        if calls not in self._places:
            own = [one for one in frames_of_script(frame) if not is_installed(one.f_code)][:_NAMING_LINES]
            lines = [linecache.getline(one.f_code.co_filename, one.f_lineno).strip() for one in own]
            self._places[calls] = zlib.crc32(ascii(lines).encode())
        place = f"{type(built).__name__}@{self._places[calls]:x}"
        self._counts[place] += 1
        name = f"{place}-{self._counts[place]}"
        self._objects[name] = self.recent[name] = built

    def of_type(self, kind: type[T]) -> dict[str, T]:
        """Return the living instances of a class, in the order in which they were built."""
        return {name: one for name, one in list(self._objects.items()) if isinstance(one, kind)}


BUILT = BuiltObjects()
"""Those of this process; see patches/constructors.py."""
