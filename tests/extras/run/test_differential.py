"""An unmodified script gives the same results under `gosgd run` as under torchrun.

To run a single case: `pytest tests/extras/run/test_differential.py -k loop_epochs`.
"""

import json
import re

import pytest
import torch
from cases.shared.problem import BATCH, TEST
from script_cases import BY_SPEED, CASES, EQUAL
from script_runs import LOSS_TOLERANCE, RANKS, SCRIPTS, files, held_out_logits, held_out_loss

LEAD_EPOCH = 1
LARGEST_STEP = 2 * BATCH
CONVERGED = 0.8
"""Upper bound of a trained model's loss. An untrained one has about 1.1."""
BASIC = ("loop_epochs", "trainer_epochs", "lightning_epochs")
"""The basic case for a custom training loop, for transformers' Trainer and for Lightning."""
DEPEND_ON_PARTS = {"loop_frozen_batch_norm"}
NEED_EQUAL_PARTS = {"loop_gan"}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.slow
@pytest.mark.in_ci(
    *BASIC,
    "loop_logged_loss",
    "loop_gan",
    "loop_collectives",
    "loop_snapshot",
    "loop_folds",
    "loop_rate_by_hand",
    "loop_counter_evaluates",
    "loop_stream",
    "old_*",
)
def test_same_results_as_ddp(name, run, with_ddp):
    case, ddp = CASES[name], with_ddp(name)
    gives_lead = case.steps == BY_SPEED and not case.meets_inside_epoch
    variables = {"LEAD": f"{LEAD_EPOCH}:{len(ddp.batches(LEAD_EPOCH, rank=0)) + 2}"} if gives_lead else {}
    for arguments in case.starts:
        run.under_gosgd(case.script, arguments, **variables)

    with run.output_on_failure():
        check_mode(case, run)
        if gives_lead:
            check_fast_rank_makes_more_steps(run)
        check_results(case, run, ddp)


@pytest.mark.parametrize("name", [name for name in CASES if "old_" not in name])
@pytest.mark.slow
@pytest.mark.in_ci("loop_epochs")
def test_same_models_as_ddp_with_balanced_sync(name, run, with_ddp):
    case, ddp = CASES[name], with_ddp(name)
    split = "equal" if name in DEPEND_ON_PARTS else "[3,1]"
    for arguments in case.starts:
        run.under_gosgd(case.script, arguments, options=["--exchange", f"split={split}"], method=None)

    with run.output_on_failure():
        assert files(run.work) == files(ddp.work)
        for model in {*case.models, case.best} - {None}:
            found, expected = held_out_logits(run.work / model), held_out_logits(ddp.work / model)
            torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-4)
        assert ("batches: load balancing is off, because" in run.output) == (name in NEED_EQUAL_PARTS)
        assert " are divided into " in run.output or name in NEED_EQUAL_PARTS | DEPEND_ON_PARTS
        if not name.startswith("trainer"):  # Trainer scripts record batches inside the model, after the split
            assert run.notes("batch") == ddp.notes("batch")


def test_every_script_is_a_case_and_only_the_old_ones_mention_gosgd():
    scripts = {path.stem for path in SCRIPTS.glob("*.py") if not path.stem.startswith("refused_")}
    assert scripts == {case.script for case in CASES.values()}
    mentioning = {path.stem for path in SCRIPTS.rglob("*.py") if "gosgd" in path.read_text()}
    assert mentioning == {case.script for case in CASES.values() if case.twin}


def check_results(case, run, ddp):
    check_samples(case, run, ddp)
    if case.steps == EQUAL:
        check_steps_of_each_rank(run, ddp)
    check_ends_of_trainings(run, ddp)
    check_values(run, ddp)
    assert files(run.work) == files(ddp.work), "the script has written other files than with DDP"
    check_metrics(run, ddp)
    if (ddp.work / "predictions.json").exists():
        check_predictions(case, run)
    for model in case.models:
        expected = held_out_loss(ddp.work / model)
        assert expected < CONVERGED, "the script does not converge with DDP"
        assert held_out_loss(run.work / model) == pytest.approx(expected, abs=LOSS_TOLERANCE), f"loss of {model}"


def check_mode(case, run):
    modes = re.findall(rf"^steps: ({BY_SPEED}|{EQUAL})", run.output, re.MULTILINE)
    assert len(case.starts) <= len(modes) <= len(case.starts) * case.trainings, "lines that begin with `steps:`"
    assert modes[-1] == case.steps


def check_fast_rank_makes_more_steps(run):
    assert not run.notes("timeout"), "rank 0 did not take over batches while rank 1 was held up"
    assert len(run.batches(LEAD_EPOCH, rank=0)) > len(run.batches(LEAD_EPOCH, rank=1))


def check_samples(case, run, ddp):
    found, expected = run.samples(), ddp.samples()
    assert list(found) == list(expected), "the epochs differ"
    if case.ends_inside_epoch and case.steps == BY_SPEED:  # which samples are reached depends on the speeds
        last = max(expected)
        rows, expected_rows = found.pop(last), expected.pop(last)
        assert rows.total() == len(rows), "rows that the incomplete last epoch repeats"
        # Both ranks may begin the last step at the same moment.
        assert 0 <= len(rows) - expected_rows.total() <= LARGEST_STEP, "rows of the incomplete last epoch"
    for epoch in expected:
        missing, surplus = expected[epoch] - found[epoch], found[epoch] - expected[epoch]
        assert (missing.total(), surplus.total()) == (0, 0), (
            f"epoch {epoch} lacks the rows {sorted(missing)} and has too many of {sorted(surplus)}"
        )


def check_steps_of_each_rank(run, ddp):
    for rank in RANKS:
        found, expected = run.notes("batch", rank), ddp.notes("batch", rank)
        assert len(found) == len(expected), f"batches of rank {rank}"
        for number, (batch, reference) in enumerate(zip(found, expected, strict=True)):
            assert batch["rates"] == pytest.approx(reference["rates"]), f"learning rates of rank {rank}, batch {number}"


def check_ends_of_trainings(run, ddp):
    for rank in RANKS:
        found, expected = run.notes("end", rank), ddp.notes("end", rank)
        assert len(found) == len(expected) > 0, f"trainings that rank {rank} has ended"
        for end, reference in zip(found, expected, strict=True):
            assert end["rates"] == pytest.approx(reference["rates"], abs=1e-9), f"last learning rates of rank {rank}"
    first, second = ([end["weights"] for end in run.notes("end", rank)] for rank in RANKS)
    assert first == second, "the ranks end with different weights"


def check_values(run, ddp):
    def values(of, kind, rank):
        return [(note["name"], note["value"]) for note in of.notes(kind, rank)]

    for rank in RANKS:
        assert values(run, "same", rank) == values(ddp, "same", rank), f"rank {rank} sees other values than with DDP"
    assert values(run, "agreed", 0) == values(run, "agreed", 1), "the ranks see different values"
    assert len(run.notes("agreed")) == len(ddp.notes("agreed"))


def check_metrics(run, ddp):
    for rank in RANKS:
        assert len(run.notes("metric", rank)) == len(ddp.notes("metric", rank)), f"metrics of rank {rank}"
    for note in run.notes("metric"):
        assert note["loss"] == pytest.approx(held_out_loss(run.work / note["path"]), abs=1e-5), (
            f"rank {note['rank']} reports a loss that {note['path']} does not have"
        )


def check_predictions(case, run):
    predictions = sorted(json.loads((run.work / "predictions.json").read_text()))
    assert [row for row, _ in predictions] == list(range(len(TEST))), "rows that have a prediction"
    logits = torch.tensor([values for _, values in predictions])
    difference = (logits - held_out_logits(run.work / case.models[0])).abs().max().item()
    assert difference < 1e-5, "the predictions are not those of the saved model"
