"""`consensus` runs custom rules and `Exchange` subclasses; `explain` gives no estimates for them."""

import json

import numpy as np
import pytest

from gosgd.launch.cli.main import main

CODE = """
import gosgd
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.launch.experiments.consensus.cases import PairwiseConfig

class Pairs(gosgd.MatrixExchange):
    Options = PairwiseConfig

class Silent(gosgd.MatrixExchange):
    class Options(MatrixConfig):
        schedule: str = "ring"

    def step(self):
        self.count_step()

class Halves(gosgd.UpdateRule):
    def gradient(self, gradient, weights, state, mix):
        return gradient / 2

    def exchange(self, weights, state, mix):
        return mix(weights.half(), decode=lambda values: values.float())
"""
SMALL = ["--workers", "2", "--rhos", "0.25", "--steps", "8", "--dim", "8000", "--repeats", "1", "--json", "-"]


@pytest.fixture(autouse=True)
def code(job):
    (job / "custom_code.py").write_text(CODE)


@pytest.mark.slow
def test_consensus_command_runs_custom_update_rule_and_exchange_subclass(capsys):
    methods = [
        "--methods",
        "ring,none,custom_code:Silent",
        "--option",
        "rule=custom_code:Halves",
        "--option",
        "rule=null",
    ]
    assert main(["consensus", *methods, *SMALL]) == 0
    output = capsys.readouterr()
    rule, ring, none, silent = json.loads(output.out)["runs"]
    np.testing.assert_allclose(silent["mean"], none["theory"], rtol=0.1)
    np.testing.assert_allclose(rule["mean"], np.array(ring["theory"]) / 4, rtol=0.1, atol=1e-3)
    assert (rule["theory"], rule["messages"], silent["theory"], silent["messages"]) == (None, 0.125, None, 0)
    assert "ring+custom_code:Halves: the rule Halves was executed" in output.err


def test_consensus_command_rejects_options_unsupported_with_custom_code(capsys):
    assert main(["consensus", "--methods", "custom_code:Silent", "--clock", "tick"]) == 2
    assert "the class Silent needs real worker processes: got --clock tick" in capsys.readouterr().err
    assert main(["consensus", "--methods", "gosgd", "--option", "rule=custom_code:Halves"]) == 2
    assert main(["consensus", "--methods", "custom_code:Halves"]) == 2
    assert "add --option rule=custom_code:Halves" in capsys.readouterr().err


@pytest.mark.parametrize(
    "keys", ["method: 'custom_code:Silent'", "method: matrix, schedule: ring, rule: gosgd:FedProx"]
)
def test_explain_command_reports_estimates_as_unknown_for_custom_code(capsys, keys):
    assert main(["explain", "small.yaml", f"exchange={{{keys}}}", "--workers", "4"]) == 0
    output = capsys.readouterr().out
    assert "cannot analyze the" in output and "- - not known" in " ".join(output.split())


def test_matrix_subclass_with_an_asynchronous_schedule_is_rejected_before_the_job(capsys):
    assert main(["validate", "digits", "exchange={method: 'custom_code:Pairs'}"]) == 2
    assert "got PeerMixing" in capsys.readouterr().err
