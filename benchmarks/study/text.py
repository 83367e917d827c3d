"""Writes the study's text, the top-level modules of Python 3.11.7, into one file.

The default text of `data.name: text` is that of the running Python, so its losses would change with each upgrade.
"""

import hashlib
from pathlib import Path

from gosgd.utils.errors import UserError

_SHA256 = "29e6ffb976cc49b03c7b9ba137bb03fdc3df9083a193c303a1069fb4c85dd19b"
_NOT_IN_STDLIB_MODULE_NAMES = ("__hello__", "_sysconfigdata")


def write_text(stdlib: Path | None, file: Path) -> None:
    """Concatenate the modules in the folder `stdlib`. Raise `UserError` unless they are those of the stored results."""
    modules = sorted(stdlib.glob("*.py")) if stdlib else []
    text = b"".join(one.read_bytes() for one in modules if not one.name.startswith(_NOT_IN_STDLIB_MODULE_NAMES))
    if hashlib.sha256(text).hexdigest() != _SHA256:
        raise UserError(
            f"--stdlib: got {stdlib or 'nothing'}, expected the standard library of Python 3.11.7; pass the folder Lib"
            " of its source, or lib/python3.11 of an installation"
        )
    if not file.is_file():  # another comparison may be reading it
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text)
