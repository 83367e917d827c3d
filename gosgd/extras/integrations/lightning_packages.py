"""Supports both names under which Lightning is distributed: `lightning.pytorch` and `pytorch_lightning`."""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import TYPE_CHECKING, Any

from gosgd.extras.integrations.callback_base import require
from gosgd.extras.run.patches.lightning import MODULES
from gosgd.utils.installed_packages import installed_version


def _import_installed() -> list[ModuleType]:
    installed = [package for package in MODULES if installed_version(package)]
    require(installed[0] if installed else "lightning", ">=2.6,<3")
    return [importlib.import_module(MODULES[package]) for package in installed]


PACKAGES = _import_installed()

if TYPE_CHECKING:
    from lightning.pytorch import Callback as Callback
else:

    class Callback(*(package.Callback for package in PACKAGES)):
        """Inherits from the `Callback` of each installed package, because a Trainer accepts only its own package's."""


def package_of(trainer: Any) -> Any:
    return next(package for package in PACKAGES if isinstance(trainer, package.Trainer))
