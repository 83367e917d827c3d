"""A torch version newer than the tested ones is accepted, with a one-line notice."""

import re

import pytest
from packaging.version import Version
from support.commands import ROOT, Command, environment
from support.interpreters import python
from support.loop_jobs import write_jobs

from gosgd.utils.installed_packages import NEWEST_TESTED_TORCH, untested_torch_notice


def test_the_newest_tested_torch_is_that_of_the_constraints_and_there_is_no_cap():
    [pin] = re.findall(r"^torch==([\d.]+)", (ROOT / "constraints.txt").read_text(), re.M)
    assert Version(pin).release[:2] == Version(NEWEST_TESTED_TORCH).release
    assert re.search(r'"torch>=[\d.]+",', (ROOT / "pyproject.toml").read_text())


@pytest.mark.parametrize(
    ("version", "is_newer"),
    [("2.10.0", False), (f"{NEWEST_TESTED_TORCH}.1+cu130", False), ("2.100.0a0+git1234", True), ("10.0.0", True)],
)
def test_only_a_later_minor_version_is_newer(monkeypatch, version, is_newer):
    monkeypatch.setattr("torch.__version__", version)
    assert bool(untested_torch_notice()) == is_newer


NEWER_TORCH = """
import sys, torch
from support import commands, interpreters
torch.__version__ = type(torch.__version__)("2.100.0")
sys.exit({"gosgd": commands.gosgd, "torchrun": interpreters.torchrun}[sys.argv[1]](sys.argv[2:]))
"""
LIBRARY_SCRIPT = """
import gosgd, torch
for _ in range(2):
    with gosgd.build("gosgd", torch.nn.Linear(1, 1)) as exchange:
        exchange.step()
"""
TORCHRUN = "torchrun --standalone --nproc-per-node=2"
COMMANDS = {
    "train": "gosgd train loop.yaml",
    "run": "gosgd run --workers=2 script.py",
    "torchrun": f"{TORCHRUN} -m gosgd train built_in.yaml",
    "library": f"{TORCHRUN} script.py",
}


@pytest.mark.slow
@pytest.mark.parametrize("way", COMMANDS)
@pytest.mark.in_ci("train", "library")
def test_a_job_prints_one_line(tmp_path, way):
    write_jobs(tmp_path)
    (tmp_path / "script.py").write_text(LIBRARY_SCRIPT)
    with Command(tmp_path, ["-c", NEWER_TORCH, *COMMANDS[way].split()], environment(), python) as process:
        output = "".join(process.communicate())
    assert process.returncode == 0, output
    assert output.count("torch 2.100.0 is newer than the versions that gosgd is tested with") == 1
