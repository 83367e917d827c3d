"""An unmodified script survives the failure of any rank under `gosgd run`, and unsupported scripts are rejected."""

import json
import re

import pytest
from cases.shared.problem import BATCH
from script_cases import CASES
from script_runs import LOSS_TOLERANCE, files, held_out_loss

pytestmark = pytest.mark.slow

NAMES = ["loop_epochs", "loop_fixed_range", "accelerate_epochs", "trainer_epochs", "lightning_epochs"]
PLACES = {"inside_epoch": "2:3", "before_save": "end"}
FEW_ROWS = 4 * BATCH
"""How many samples per epoch may be lost or repeated: those of an unfinished update, and those that were prefetched."""


@pytest.mark.parametrize("place", ["inside_epoch", "before_save"])
@pytest.mark.parametrize("rank", [0, 1], ids="rank{}".format)
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.in_ci("loop_fixed_range-rank1-before_save", "lightning_epochs-rank1-inside_epoch")
def test_the_job_survives_a_death(name, rank, place, run, with_ddp):
    case, ddp = CASES[name], with_ddp(name)
    run.under_gosgd(case.script, DEATH=f"{rank}:{PLACES[place]}")

    with run.output_on_failure():
        assert (run.notes_folder / "died").exists(), "the rank has not reached the place of its death"
        assert not run.notes("timeout"), "a rank has waited in vain at the place of the death"
        for model in case.models:
            expected = held_out_loss(ddp.work / model)
            assert held_out_loss(run.work / model) == pytest.approx(expected, abs=LOSS_TOLERANCE), f"loss of {model}"
        check_samples(run, ddp)
        check_earlier_files(case, run)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.in_ci("loop_epochs")
def test_balanced_sync_ends_with_the_files_of_ddp_after_a_death_before_the_last_save(name, run, with_ddp):
    """Worker failures during training are covered by test_exact_recovery.py."""
    case, ddp = CASES[name], with_ddp(name)
    run.under_gosgd(case.script, method=None, DEATH="0:end")

    with run.output_on_failure():
        assert (run.notes_folder / "died").exists() and not run.notes("timeout")
        assert files(run.work) == files(ddp.work)
        assert len({note["weights"] for note in run.notes("end")}) == 1
        for model in case.models:
            assert held_out_loss(run.work / model) == pytest.approx(held_out_loss(ddp.work / model), abs=0.02)
        # After the last step, a restarted rank cannot know whether its previous process saved, so it saves again.
        last_log = "out/checkpoint-80/trainer_state.json"
        check_earlier_files(case, run, may_change={last_log})
        if last_log in files(run.work):
            norms = [gradient_norms(folder / last_log) for folder in (run.work, run.notes_folder / "before_death")]
            assert norms[0] and norms[0] <= norms[1], "it logs a norm that no step has had"


def gradient_norms(path):
    return {entry["grad_norm"] for entry in json.loads(path.read_text())["log_history"] if "grad_norm" in entry}


@pytest.mark.parametrize(
    ("script", "name"),
    [
        ("refused_wrapper", "FSDP|FullyShardedDataParallel"),
        ("refused_in_place", "fully_shard"),
        ("refused_own_processes", r"(mp|multiprocessing)\.spawn"),
    ],
    ids=["FSDP", "fully_shard", "spawn"],
)
@pytest.mark.in_ci("fully_shard", "spawn")
def test_gossip_refuses_an_unsupported_script_by_name_before_any_step(script, name, run):
    run.under_gosgd(script, code=2)

    with run.output_on_failure():
        assert not run.notes("batch")
        # Skip the indented lines of tracebacks: they quote the script, so they always contain the name.
        messages = [line for line in run.output.splitlines() if not line.startswith("  ")]
        assert any(re.search(name, line) for line in messages), f"no message names {name}"


def check_samples(run, ddp):
    found, expected = run.samples(), ddp.samples()
    assert list(found) == list(expected), "the epochs differ"
    for epoch in expected:
        assert (expected[epoch] - found[epoch]).total() <= FEW_ROWS, f"rows that epoch {epoch} lacks"
        assert (found[epoch] - expected[epoch]).total() <= FEW_ROWS, f"rows that epoch {epoch} repeats"


def check_earlier_files(case, run, may_change=()):
    before = run.notes_folder / "before_death"
    checkpoints = sorted(files(before) - {case.best})
    assert len(checkpoints) >= 2, "checkpoints from before the death"
    for name in checkpoints:
        is_unchanged = (run.work / name).read_bytes() == (before / name).read_bytes()
        assert is_unchanged or name in may_change, f"{name} was overwritten after the death"

    models = [name for name in checkpoints if re.search(r"(\d\.pt|\.ckpt|\.safetensors)$", name)]
    best_before = min(held_out_loss(before / name) for name in models)
    assert held_out_loss(run.work / case.best) <= best_before + 1e-6, f"{case.best} is worse than an earlier checkpoint"
