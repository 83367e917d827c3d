"""Runs with different versions of the user's code or data are never averaged as seeds."""

from pathlib import Path

import pytest
from support.launching import started
from test_sweep import SHORT, start_sweep, states, train

from gosgd.configs import load
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.tables import terminal_table
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.jobs.file_digests import file_digests
from gosgd.trainers.config import RunConfig

EDITOR = """
import atexit, os
from pathlib import Path
if "RANK" in os.environ and not Path("edited").exists():
    Path("edited").touch()
    atexit.register(lambda: Path(__file__).write_text(Path(__file__).read_text() + "width = 2\\n"))
"""


def append(path, text):
    path.write_text(path.read_text() + text)


@pytest.mark.slow
def test_seeds_are_grouped_separately_if_code_changes_during_sweep(job):
    append(job / "parts.py", EDITOR)
    with start_sweep(*SHORT, "seed=0,1", "--parallel", "1", "--target", "loss=100") as process:
        out, _ = process.communicate()
    assert "different versions of parts.py" in out
    assert "to target" in out
    assert [len(group.runs) for group in group_runs(read_runs([job / "out"]))] == [1, 1]
    assert states(*SHORT, "seed=0,1") == {"seed-0_v2": "pending", "seed-1": "finished"}


@pytest.mark.slow
def test_a_report_separates_a_run_that_was_resumed_with_other_code(job):
    train(*SHORT, "seed=0", "train.steps=10", "run.dir=runs/resumed")
    append(job / "parts.py", "width = 2\n")
    with started(job, "train", *SHORT, "seed=0", "--resume", "runs/resumed") as process:
        assert "warning: parts.py has changed since" in process.communicate()[1]
        assert process.wait() == 0
    train(*SHORT, "seed=1", "run.dir=runs/new")
    groups = group_runs(read_runs([job / "runs"]))
    assert [group.settings["changed files"] for group in groups] == ["parts.py v2", "parts.py v1 then v2"]
    (together,) = group_runs(read_runs([job / "runs"], ignore_changed_files=True))
    assert "different versions of parts.py" in terminal_table([together])


def test_file_digests_cover_user_modules_but_not_installed_packages(job, monkeypatch):
    (job / "elsewhere").mkdir()
    (job / "elsewhere/my_net.py").write_text("import gosgd, torch, my_layers\ndef net(): ...\n")
    (job / "elsewhere/my_layers.py").write_text("width = 1\n")
    monkeypatch.syspath_prepend(job / "elsewhere")
    run = load("digits", ["model={name: 'my_net:net'}"], RunConfig).config
    assert file_digests(run, Path("run")).keys() == {"my_net.py", "my_layers.py"}
