"""Replacement of attributes that other libraries do not promise to keep."""

from __future__ import annotations

from typing import Any

from gosgd.configs.errors import UserError
from gosgd.configs.installed_packages import installed_version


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
