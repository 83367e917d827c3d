"""Replacement of attributes that other libraries do not promise to keep."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.installed_packages import installed_version


def patch(package: str, target: object, /, **attributes: Any) -> None:
    """Replace existing attributes of an object of another library.

    A plain assignment would succeed without any effect after the library has renamed the attribute.

    Args:
        package: name of the library, as pip knows it.
        target: the object, which is changed in place.
        attributes: the new value of each attribute.

    Raises:
        UserError: the installed version of the library lacks one of the attributes. Nothing is replaced then.
    """
    for name in attributes:
        if not hasattr(target, name):
            raise UserError(
                f"got {package} {installed_version(package)}, whose {type(target).__name__} has no attribute {name!r},"
                " expected a version that has it; install the one that constraints.txt of gosgd names"
            )
    for name, value in attributes.items():
        setattr(target, name, value)


@contextlib.contextmanager
def patched(package: str, target: object, /, **attributes: Any) -> Iterator[None]:
    """Replace attributes of an instance like `patch`, until the end of the block."""
    own = {name: vars(target)[name] for name in attributes if name in vars(target)}
    patch(package, target, **attributes)
    try:
        yield
    finally:
        for name in attributes:
            vars(target).pop(name, None)  # uncovers the methods of the class
        vars(target).update(own)
