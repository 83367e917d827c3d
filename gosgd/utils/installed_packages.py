"""Looks up and checks installed package versions, and builds the pip command for optional dependencies."""

import functools
import json
import logging
import shlex
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from packaging.version import Version

NEWEST_TESTED_TORCH = "2.16"
"""The release in constraints.txt. Its patch releases count as tested."""


def installed_version(package: str) -> str | None:
    """Return a package's version, or None if it is not installed (even if it is importable through PYTHONPATH)."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def untested_torch_notice() -> str:
    """Return a line that says that torch is newer than the tested versions, or an empty string."""
    from torch import __version__ as version

    if Version(version).release[:2] <= Version(NEWEST_TESTED_TORCH).release:
        return ""
    advice = f"if something fails, pip install 'torch=={NEWEST_TESTED_TORCH}.*'"
    return f"torch {version} is newer than the versions that gosgd is tested with; {advice}"


@functools.cache  # once per process
def warn_if_torch_is_untested() -> None:
    if notice := untested_torch_notice():
        logging.getLogger("gosgd").warning(notice)


def install_command(extra: str) -> str:
    """Return the pip command that installs a gosgd extra from the same path or git URL as gosgd itself.

    gosgd is not on PyPI, so its name alone would install nothing, or somebody else's package.
    """
    origin = _install_origin()
    if vcs := origin.get("vcs_info"):
        requirement = f"gosgd[{extra}] @ {vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
        return f"pip install {shlex.quote(requirement)}"
    url = urlsplit(origin.get("url", ""))
    path = Path(unquote(url.path))
    if url.scheme == "file" and path.exists():
        option = "-e " if origin.get("dir_info", {}).get("editable") else ""
        return f"pip install {option}{shlex.quote(f'{path}[{extra}]')}"
    return f"pip install '.[{extra}]' in a checkout of gosgd"


def _install_origin() -> dict[str, Any]:
    """Return the installer's record of where gosgd was installed from (PEP 610), or an empty dict."""
    try:
        record = metadata.distribution("gosgd").read_text("direct_url.json")
    except metadata.PackageNotFoundError:
        return {}
    return json.loads(record) if record else {}
