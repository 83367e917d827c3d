"""A new exchange method needs one file, and all commands accept it."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from support.commands import ROOT

from gosgd.gossip.analysis import expected_error
from gosgd.launch.cli.main import main

METHOD = """\
from typing import Literal
from gosgd.gossip.methods.matrix.exchange import METHODS, MatrixExchange, MethodConfig
from gosgd.gossip.communication_matrices import Average, SyncMixing
class NeighboursConfig(MethodConfig):
    method: Literal["neighbours"] = "neighbours"
    def exchanges(self, workers):
        return [SyncMixing("a mean of two", lambda step: Average([step % workers + 1, (step + 1) % workers + 1]))]
@METHODS.register(NeighboursConfig)
class Neighbours(MatrixExchange):
    Options = NeighboursConfig
"""

COMMANDS = """
import json, sys
from gosgd.gossip.analysis import expected_error
from gosgd.launch.cli.main import main
expected_error._SIMULATED_REPEATS = 2  # no test looks at these figures
for words in json.loads(sys.argv[1]):
    assert main(words) == 0
    print(end="\\0")
"""


@pytest.fixture
def gosgd(job):
    """Return a runner for the CLI of a copy of gosgd that has one additional file in gossip/methods."""
    package = job / "installed" / "gosgd"
    shutil.copytree(ROOT / "gosgd", package)  # includes the bytecode caches
    (package / "gossip" / "methods" / "neighbours.py").write_text(METHOD)

    def run(*commands):
        """Run the commands in one new interpreter, and return the output of each."""
        environment = {**os.environ, "PYTHONPATH": str(package.parent)}
        command = [sys.executable, "-c", COMMANDS, json.dumps([line.split() for line in commands])]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout.split("\0")[:-1]

    return run


@pytest.mark.slow
def test_custom_method_is_accepted_by_explain_consensus_train_and_replay_commands(gosgd):
    assert len(METHOD.splitlines()) == 10
    explained, alternatives, compared, _, replayed = gosgd(
        "explain small.yaml exchange.method=neighbours --workers 3 --json",
        "explain small.yaml --workers 3",
        "consensus --methods neighbours --workers 3 --dim 50 --steps 30 --repeats 5 --json - --real",
        "train small.yaml exchange.method=neighbours exchange.trace=updates --workers 3 run.dir=run",
        "replay run --json",
    )
    explained, compared, replayed = map(json.loads, (explained, compared, replayed))
    assert explained["exchange"] == [[1, 0, 0, 0], [0, 0.5, 0.5, 0], [0, 0.5, 0.5, 0], [0, 0, 0, 1]]
    assert explained["this"]["messages"] == pytest.approx(2 / 3)
    assert "method: neighbours" in alternatives
    assert compared["live"][0]["level"] == pytest.approx(compared["runs"][0]["level"], rel=0.4)
    assert replayed["moves"]["mix"] > 0 and replayed["largest_relative"] < 1e-5


@pytest.mark.slow
def test_custom_method_is_selected_by_class_import_path(job, capsys, monkeypatch):
    monkeypatch.setattr(expected_error, "_SIMULATED_REPEATS", 2)
    (job / "mine.py").write_text(METHOD.replace("@METHODS.register(NeighboursConfig)\n", ""))
    small = ["--workers", "3", "--steps", "20", "--dim", "5"]
    assert main(["consensus", "--methods", "mine:Neighbours", *small, "--json", "-"]) == 0
    assert json.loads(capsys.readouterr().out)["runs"][0]["method"] == "mine:Neighbours"
    assert main(["explain", "small.yaml", 'exchange={"method":"mine:Neighbours"}']) == 0


@pytest.mark.parametrize("given", ["torch.nn:Linear", "torch:nn"])
def test_commands_reject_class_that_does_not_subclass_exchange(job, capsys, given):
    for command in ("train", "explain"):
        assert main([command, "small.yaml", f"exchange={{method: '{given}'}}"]) == 2
        assert f"{given}, expected a subclass of gosgd.Exchange" in capsys.readouterr().err
    assert main(["consensus", "--methods", given]) == 2
    assert f"{given}, expected a subclass of gosgd.Exchange" in capsys.readouterr().err
