"""The version is defined once, and the command line, the package metadata and the changelog agree with it."""

import re
from pathlib import Path

from support.commands import main

import gosgd

ROOT = Path(__file__).parent.parent


def test_the_command_line_prints_the_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"gosgd {gosgd.__version__}\n"


def test_the_changelog_begins_with_this_version():
    versions = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert versions[0] == gosgd.__version__
