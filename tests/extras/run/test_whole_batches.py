"""If a Trainer's micro-batches cannot be split, fast workers take whole ones. The model and log match torchrun's."""

import collections
import os
import re

import pytest
import torch
from script_runs import Run
from support.commands import ROOT

pytestmark = pytest.mark.slow

SCRIPT = "../balanced/trainer"
TWO_TO_ONE = ["--exchange", "split=[2,1]"]
PATHS = {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests")])}


@pytest.fixture
def check_result(run, tmp_path_factory, with_libraries):
    def check(traits, keys=("model", "logs")):
        ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
        ddp.under_torchrun(SCRIPT, traits.split(), **PATHS)
        with run.output_on_failure():
            for key in keys:
                torch.testing.assert_close(result(run)[key], result(ddp)[key], rtol=1e-4, atol=1e-5)
        return result(ddp)

    return check


def train(run, traits, options=()):
    run.under_gosgd(SCRIPT, traits.split(), options=options, method=None, **PATHS)


def result(run, rank=0):
    return torch.load(run.work / f"result-{rank}.pt")


def batches_of_steps(run, rank):
    return collections.Counter(note["step"] for note in run.notes("forward", rank))


@pytest.mark.parametrize("traits", ["trl", "own_tokens stream"])
@pytest.mark.in_ci("own_tokens stream")
def test_whole_batches_move_in_the_ratio_of_the_split(run, check_result, traits):
    train(run, traits, TWO_TO_ONE)
    check_result(traits)
    assert (batches_of_steps(run, 0)[3], batches_of_steps(run, 1)[3]) == (8, 4), run.output
    assert "12 micro-batches of a step are divided into 8 on rank 0, 4 on rank 1" in run.output


@pytest.mark.parametrize("traits", ["batch=1 logs=500", "batch=4 logs=500"], ids=["moved", "cut"])
@pytest.mark.in_ci("moved")
def test_the_mean_loss_of_the_training_does_not_grow_with_the_part_of_rank_0(run, check_result, traits):
    train(run, traits, ["--exchange", "split=[3,1]"])
    # Only approximately equal, because the Trainer reports rank 0's mean loss.
    assert result(run)["mean"] == pytest.approx(check_result(traits, ["model"])["mean"], rel=0.1)


@pytest.mark.nightly
def test_a_fast_worker_gets_batches_of_one_sample_from_a_slow_one(run, check_result):
    train(run, "slow=0.1 epochs=3")
    check_result("epochs=3")
    assert max(batches_of_steps(run, 0).values()) > 6, run.output
    assert "whole micro-batches, because the model gets batches of one sample" in run.output
    assert int(re.search(r"^rank 0: .* (\d+)% of the samples", run.output, re.MULTILINE)[1]) > 50


def test_batches_stay_with_their_ranks_once_the_model_calls_a_collective_operation(run, check_result):
    train(run, "reduce=5", TWO_TO_ONE)
    check_result("reduce=5", ["model"])  # the logs are not compared, because all ranks were restarted
    assert (batches_of_steps(run, 1)[3], batches_of_steps(run, 1)[10]) == (4, 6), run.output
    assert "batches: load balancing is off, because the loss calls torch.distributed.all_reduce" in run.output


@pytest.mark.parametrize("rank", [0, 1], ids=["helper", "owner"])
@pytest.mark.in_ci("helper")
def test_no_batch_is_lost_or_counted_twice_if_a_rank_dies_after_they_have_moved(run, check_result, rank):
    train(run, f"die={rank}:4", TWO_TO_ONE)
    check_result("", ["model"])
    with run.output_on_failure():
        step = int(re.search(r"^rank \d trains from step (\d+) on", run.output, re.MULTILINE)[1])
        assert 8 in [count for later, count in batches_of_steps(run, 0).items() if later > step]
        assert step == 4 and not re.search("start again|restarting all", run.output)
