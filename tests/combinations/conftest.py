"""Enables pytest's assertion rewriting in the helper modules, and provides the documented update rules as a fixture."""

import shutil
from pathlib import Path

import pytest
from probed_methods import EXAMPLES
from support.commands import ROOT

pytest.register_assert_rewrite("reported_numbers")


@pytest.fixture
def documented_rules(tmp_path, monkeypatch):
    """Change to a working directory that contains the update rules from the examples and the manual."""
    monkeypatch.chdir(tmp_path)
    for path in EXAMPLES:
        shutil.copy(path, tmp_path)
    page = (ROOT / "docs/extending/asynchronous_rules.md").read_text()
    Path("my_pairs.py").write_text(page.partition("# my_pairs.py\n")[2].partition("```")[0])
