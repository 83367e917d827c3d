"""Formats the results of `gosgd doctor` as text or JSON, with the user name and host name redacted."""

import getpass
import json
import re
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from gosgd.launch.doctor.checks import CheckResult, check_everything
from gosgd.launch.errors import DONE, FAILED

_NAME_COLUMN_WIDTH = 20


def run(timeout_s: float, as_json: bool) -> int:
    """Run all checks and print the results. Return exit code 1 if a problem was found."""
    findings = {
        section: [check._replace(value=anonymize(check.value), advice=anonymize(check.advice)) for check in checks]
        for section, checks in check_everything(timeout_s).items()
    }
    has_problems = any(check.broken for checks in findings.values() for check in checks)
    if as_json:
        rows = [{"section": section, **check._asdict()} for section, checks in findings.items() for check in checks]
        print(json.dumps({"in_order": not has_problems, "findings": rows}, indent=2))
    else:
        print(format_findings(findings))
    return FAILED if has_problems else DONE


def format_findings(findings: Mapping[str, Sequence[CheckResult]]) -> str:
    lines = []
    for section, checks in findings.items():
        lines.append(section)
        for check in checks:
            lines.append(f"{'!' if check.broken else ' '} {check.name:<{_NAME_COLUMN_WIDTH}} {check.value}".rstrip())
            if check.advice:
                lines.append(f"  {'':<{_NAME_COLUMN_WIDTH}} -> {check.advice}")
        lines.append("")
    failed = [f"{section}: {check.name}" for section, checks in findings.items() for check in checks if check.broken]
    return "\n".join([*lines, f"broken: {', '.join(failed)}" if failed else "no problems found"])


def anonymize(text: str) -> str:
    """Replace the user name by USER, the host name by HOST and the home directory by ~."""
    for name, replacement in ((_home_dir(), "~"), (_user_name(), "USER"), (socket.gethostname(), "HOST")):
        if name not in ("", "/", "root", "localhost"):
            text = re.sub(rf"(?<!\w){re.escape(name)}(?!\w)", replacement, text)
    return text


def _home_dir() -> str:
    try:
        return str(Path.home())
    except RuntimeError:  # in a container, the user may have no home directory
        return ""


def _user_name() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # in a container, the user may have no passwd entry
        return ""
