"""A restarted script replays its steps without computing them and sees the original values, or gosgd logs a warning."""

import json
import re

import pytest
import torch
from script_runs import Run
from support.optional_software import need_package
from support.wandb_files import wandb_records

pytestmark = pytest.mark.slow

SCRIPT = "../balanced/repeats"


def train(run, traits, options=(), **variables):
    run.under_gosgd(SCRIPT, traits.split(), options=["--steps", "equal", *options], method=None, **variables)
    assert (run.notes_folder / "died").exists()


def numbers(run, rank=0):
    return json.loads((run.work / f"numbers-{rank}.json").read_text())


def steps_of(run, kind):
    return [note["step"] for note in run.notes(kind, 0)]


@pytest.fixture
def check_exact(run, tmp_path_factory, with_libraries):
    def check(traits):
        ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
        ddp.under_torchrun(SCRIPT, traits.split())
        with run.output_on_failure():
            for rank in (0, 1):
                found, expected = (torch.load(one.work / f"result-{rank}.pt") for one in (run, ddp))
                torch.testing.assert_close(found, expected, rtol=0, atol=0)
                assert numbers(run, rank) == numbers(ddp, rank)
            assert "gosgd: warning" not in run.output and "not exact" not in run.output

    return check


def test_repeated_steps_load_no_batches_and_compute_no_passes_and_no_evaluations(run, check_exact):
    train(run, traits := "lengths counter own_buffers tensor_rate best")
    check_exact(traits)
    assert [step for step in steps_of(run, "forward") if step < 52] == [0]
    assert [step for step in steps_of(run, "batch") if 3 < step < 45] == [19, 20, 39, 40]
    assert steps_of(run, "evaluation").count(40) == 0 and steps_of(run, "held-out batch").count(40) == 2


@pytest.mark.parametrize(
    "traits",
    [
        "hidden encoder teacher cycle in=update",
        "own_generator gradient teacher traced die=40",
        "compiled",
        "wrapped inverse repeat=20000",
    ],
    ids=["values that cross steps", "loads and graphs", "compiled", "too large to record"],
)
@pytest.mark.in_ci("values that*", "loads and*", "too large*")
def test_a_script_that_needs_more_than_small_values_is_exact_too(run, check_exact, traits):
    train(run, traits)
    check_exact(traits)


def test_each_line_that_lacks_a_value_is_named(run):
    train(run, "departs lone_average predictions width=256", code=2)
    named = re.findall(r"warning: after its restart, rank 0 (.*) at \S+repeats.py:\d+ \((.*)\); results", run.output)
    assert named == [
        ("passes different inputs to its model than it did originally", "logits, last_hidden = model(x, hidden)"),
        ("uses a value that it could not restore", "mean.data.lerp_(weight.data, 0.1)"),
        ("uses a value that it could not restore", "log(torch.cat(predictions).std().item())"),
    ], run.output
    entries = json.loads((run.folder / "run-0/final/summary.json").read_text())["deviations"]
    assert len(entries) >= len(named)
    assert "".join(f"  step {one['step']}: {one['reason']}\n" for one in entries) in run.output
    assert "inexact_recovery" in run.output.splitlines()[-1]


@pytest.mark.parametrize("fault", ["die=60", "die=40 stop"])
@pytest.mark.in_ci("*stop")
def test_weights_that_a_script_has_put_aside_for_an_evaluation_are_the_trained_ones(run, check_exact, fault):
    train(run, traits := f"swap in=evaluation {fault}")
    check_exact(traits)


def test_a_job_fails_if_it_restores_weights_that_a_script_has_changed_for_an_evaluation(run):
    train(run, "shift die=60 in=evaluation", code=2)
    assert "warning: the script has changed its weights since the update of step 60" in run.output, run.output


def test_a_job_fails_if_its_checkpoint_has_weights_that_were_swapped_in_before_eval(run):
    train(run, "early_swap die=45 in=swap stop", code=2)
    assert "the script has changed its weights since the update of step 46" in run.output, run.output


def test_a_rank_has_the_losses_of_a_peer_for_the_steps_that_it_has_missed(run):
    # Rank 0 is still restarted once at the end, to save the model. The state that it would have had by then is lost.
    train(run, "die=30", ["--restarts", "0", "--allow", "inexact_recovery"])
    assert numbers(run, 0)[33:43] == numbers(run, 1)[33:43] and numbers(run, 0)[:20] != numbers(run, 1)[:20]
    assert "rank 0 has missed some steps, and reports the losses of rank 1" in run.output, run.output


def test_wandb_and_mlflow_continue_their_runs_with_each_step_once(run):
    need_package("wandb")
    need_package("mlflow")
    store = run.folder / "mlflow"
    variables = {"MLFLOW_TRACKING_URI": str(store), "MLFLOW_ALLOW_FILE_STORE": "true", "HOME": str(run.folder)}
    variables |= {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false", "DO_NOT_TRACK": "true"}
    train(run, "wandb mlflow die=5", **variables)
    expected = list(range(1, len(numbers(run)) + 1))
    for name in ("value", "in a batch"):
        (metric,) = store.glob(f"*/*/metrics/{name}")
        assert [int(line.split()[2]) for line in metric.read_text().splitlines()] == expected
    first, second = sorted(run.work.glob("wandb/offline-run-*/*.wandb"))
    assert first.name == second.name
    # Skip files with only a 7-byte header, which a killed wandb service may leave.
    stored = [path for path in (first, second) if path.stat().st_size > 7]
    assert [row["number"] for path in stored for row in wandb_records(path)["history"]] == expected
