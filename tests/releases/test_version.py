"""The version is defined once, and the command line, the package metadata and the changelog agree with it."""

import re
from pathlib import Path

from support.commands import main

import gosgd

ROOT = Path(__file__).parent.parent.parent


def test_the_command_line_prints_the_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"gosgd {gosgd.__version__}\n"


def test_the_changelog_begins_with_this_version():
    versions = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert versions[0] == gosgd.__version__


def test_each_release_in_the_changelog_names_the_commit_whose_interface_is_recorded():
    _, _, *releases = re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    recorded = [path.stem.removeprefix("interface_") for path in Path(__file__).parent.glob("interface_*.json")]
    assert len(releases) == len(recorded)
    for release in releases:
        version, first_paragraph, *_ = release.split("\n\n")
        assert any(commit in first_paragraph for commit in recorded), version
