"""`exchange.evaluate: global` evaluates the global weights that all workers share."""

import json
from pathlib import Path

import pytest
import torch
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.run_files import lines
from support.simulated_jobs import JOB, outcome, train

import gosgd

pytestmark = pytest.mark.usefixtures("job")
GLOBAL = "exchange.evaluate=global"
STREAMED = "exchange={method: diloco, tau: 8, blocks: 2, overlap_steps: 3, compress: int4}"


def train_on_two_hosts(job, *given):
    Path("job.yaml").write_text(json.dumps({key: JOB[key] for key in JOB if key != "simulate"}))
    cluster = Cluster(job, 2)
    try:
        cluster.start_all("job.yaml", *given, "run.workers=2")
        assert cluster.ended() == [0, 0], cluster.errors(0)
        return cluster.errors(0)
    finally:
        cluster.end()


def evaluations(name):
    return {line["step"]: line for line in lines(Path(name, "metrics.jsonl"))}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "persyn, compress: int4"])
@pytest.mark.in_ci("persyn*")
def test_an_evaluation_shows_the_last_outer_step_and_leaves_the_training_alone(method):
    given = f"exchange={{method: {method}, tau: 4}}", "train.steps=11", "run.workers=2"
    train("mean", *given, "run.eval_every=4")
    train("global", *given, GLOBAL)
    assert outcome("mean")[0] == outcome("global")[0]
    for step, outer_step in ((5, 4), (10, 8), (11, 11)):
        line = evaluations("global")[step]
        assert line.get("weights_step", 11) == line["oldest_step"] == outer_step
        assert line["test_loss"] == pytest.approx(evaluations("mean")[outer_step]["test_loss"], rel=1e-6)


@pytest.mark.slow
def test_hosts_get_the_numbers_of_one_host_with_buffers_and_blocks_in_flight(job):
    given = STREAMED, GLOBAL, "model={name: mlp, hidden: [64], normalization: batch}"
    train("one", *given, "run.workers=2")
    train_on_two_hosts(job, *given)
    for step, block_steps in ((5, (0, 4)), (10, (4, 8)), (15, (8, 12))):
        line, expected = evaluations("run")[step], evaluations("one")[step]
        assert (line["oldest_step"], line["weights_step"]) == block_steps
        assert line["test_loss"] == pytest.approx(expected["test_loss"], rel=1e-4)
        assert line["consensus_error"] == pytest.approx(expected["consensus_error"], rel=0.3)
        assert line["consensus_error_estimated"]


@pytest.mark.slow
def test_hosts_that_evaluate_after_every_step_get_the_advice_once(job):
    assert train_on_two_hosts(job, STREAMED, "run.eval_every=1").count(GLOBAL) == 1


def test_consensus_weights_are_the_global_ones_or_those_just_loaded():
    model = torch.nn.Linear(1, 1, bias=False)
    model.weight.data.zero_()
    model.weight.grad = -torch.ones(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with gosgd.attach(model, optimizer, method="diloco", tau=2, overlap_steps=2, evaluate="global") as exchange:
        for _ in range(3):
            optimizer.step()
        with exchange.consensus_weights():
            assert model.weight.item() == pytest.approx(0.7 * (1 + 0.3) * 2)
        assert model.weight.item() == 3
        model.load_state_dict({"weight": torch.ones(1, 1)})
        with exchange.consensus_weights():
            assert model.weight.item() == 1


@pytest.mark.parametrize("method", ["persyn, tau: 4", "matrix, schedule: ring"])
def test_methods_without_global_weights_reject_the_option(capsys, method):
    assert main(["validate", "digits", f"exchange={{method: {method}}}", GLOBAL]) == 2
    assert "got global, expected mean" in capsys.readouterr().err


@pytest.mark.slow
def test_explain_counts_evaluations_and_advises_the_option(capsys):
    link = "--workers=4", "--hosts=4", "--bandwidth=1Gbit/s", "--step-time=1s", "simulate.model_size=4GB"

    def explain(*overrides):
        assert main(["explain", "small.yaml", STREAMED, "train.steps=9000", *overrides, *link, "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert "evaluate: global" in str(found["link"]["advice"])
        return found["cluster"]["this"]["evaluation_s"], GLOBAL in str(found["cluster"]["notes"])

    all_reduce_s = pytest.approx(1.5 * 32, rel=0.1)
    assert explain("run.eval_every=50") == (all_reduce_s, True)
    assert explain("run.eval_every=5000") == (all_reduce_s, False)
    assert explain("run.eval_every=50", GLOBAL) == (0, False)
