"""Weight exchange between workers. Public names load at their first use, so that `gosgd status` needs no torch."""

from importlib import import_module
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Any

from gosgd.utils import errors as _errors

if TYPE_CHECKING:
    from gosgd.gossip.entry_points import *  # noqa: F403
else:

    def __getattr__(name: str) -> Any:
        if PathFinder.find_spec(name, __path__):  # noqa: F405
            return import_module(f"{__name__}.{name}")
        if name.startswith("_") and name != "__all__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        _errors.require_linux()
        return getattr(import_module(f"{__name__}.entry_points"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__getattr__("__all__")]
