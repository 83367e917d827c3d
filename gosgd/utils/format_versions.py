"""Version numbers of the on-disk file formats, which docs/reference/formats.md describes.

To change a format, bump its version here, convert older versions in the reader, and add a run to tests/formats.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gosgd.utils.errors import UserError, describe

KEY = "format_version"
"""JSON key that stores the format version."""


class NewerFormatError(UserError):
    """A file was written by a newer release. Unlike a corrupt file, it must not be skipped, replaced or removed."""


@dataclass(frozen=True)
class Format:
    """An on-disk file format. This release writes `version`, and also reads all earlier versions."""

    name: str
    version: int

    @property
    def label(self) -> str:
        """Value of `format` in the metadata of a safetensors file, which can hold only text."""
        return f"gosgd {self.name} {self.version}"

    def check_label(self, path: Path, label: Any) -> int:
        """Return the version in the label of a safetensors file.

        Raises:
            NewerFormatError: this release cannot read the version.
            UserError: the label does not belong to this format.
        """
        match = re.fullmatch(rf"gosgd {self.name} ([1-9]\d{{0,8}})", str(label))
        if match is None:
            raise UserError(f"got format {describe(label)}, expected {self.label!r}")
        return self._check(path, int(match[1]))

    def check_object(self, path: Path, entries: Mapping[str, Any]) -> int | None:
        """Return the format version of a JSON object, or None for unversioned files such as those from gosgd 0.1.

        Raises:
            NewerFormatError: this release cannot read the version.
        """
        version = entries.get(KEY)
        return self._check(path, version) if isinstance(version, int) else None

    def _check(self, path: Path, version: int) -> int:
        if version > self.version:
            raise NewerFormatError(
                f"{path}: got {self.name} format version {version}, expected at most {self.version}: a later release"
                " of gosgd wrote it; upgrade gosgd"
            )
        return version


CHECKPOINT = Format("checkpoint", 2)
SNAPSHOT = Format("central variable", 2)
TRACE = Format("trace", 4)
JOURNAL = Format("journal", 2)
SUMMARY = Format("summary", 2)
RUN_DIRECTORY = Format("run directory", 15)
CLUSTER = Format("cluster file", 1)
SWEEP = Format("sweep", 3)
VERDICT = Format("verdict", 2)
