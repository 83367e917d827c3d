"""With an even split, worker failures and shutdowns change neither a script's weights nor its logs."""

import pytest
from script_runs import Run
from support.shared_folders import filled_once

from benchmarks.scripts.recovery import results

pytestmark = pytest.mark.slow

SCRIPT = "../../../../benchmarks/scripts/recovery/kinds"
KINDS = ["loader", "own_batches", "accelerate", "trainer", "lightning"]


@pytest.fixture
def check_result(run, tmp_path_factory, with_libraries):
    def check(kind):
        ddp = filled_once(
            tmp_path_factory, kind, lambda folder: Run(folder, with_libraries).under_torchrun(SCRIPT, [kind])
        )
        expected = results.read(ddp / "work", (ddp / "work/output").read_text())
        found = results.read(run.work, run.output)
        with run.output_on_failure():
            for name in results.compare(found, expected).unequal:
                assert repr(found.get(name)).split(",") == repr(expected.get(name)).split(","), name
            assert not results.compare(found, expected).unequal
            assert "gosgd: warning" not in run.output and "not exact" not in run.output
            assert "deviations" not in run.output

    return check


def train(run, kind, faults, options=(), code=0):
    options = [
        "--run-dir",
        str(run.folder / "run"),
        "--resume",
        "auto",
        "--steps",
        "equal",
        "--restarts",
        "9",
        *options,
    ]
    run.under_gosgd(SCRIPT, [kind], code, options, method=None, FAULTS=faults)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.in_ci("trainer")
def test_kills_at_any_moment_leave_no_trace(run, check_result, kind):
    faults = "1:KILL:forward:7 0:KILL:backward:14 1:KILL:evaluation:20 0:KILL:save:40 1:KILL:update:54 0:KILL:log:60"
    train(run, kind, faults)
    assert len(list(run.work.glob("fault-*"))) == len(faults.split()), run.output
    check_result(kind)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.nightly
def test_a_stop_and_the_death_of_all_leave_no_trace(run, check_result, kind):
    faults = "0:TERM:backward:28 1:TERM:backward:28 1:KILL:repeats:5 0:KILL:update:66 1:KILL:update:66"
    train(run, kind, faults)
    assert "continue with --resume auto" in run.output
    train(run, kind, faults)
    assert "restarting all workers" in run.output and len(list(run.work.glob("fault-*"))) == len(faults.split()), (
        run.output
    )
    check_result(kind)


@pytest.mark.parametrize("kind", ["accelerate", "lightning"])
@pytest.mark.nightly
def test_an_evaluation_through_ddp_that_a_resume_computes_has_the_buffers_of_rank_0(run, check_result, kind):
    train(run, kind, "0:KILL:evaluation:60 1:TERM:evaluation:60")
    assert "fast-forwards through 30 steps" in run.output
    check_result(kind)


def test_a_checkpoint_from_before_the_update_of_a_moving_average_counts_it_once(run, check_result):
    train(run, "own_batches", "0:KILL:backward:40 1:TERM:backward:40")
    assert "fast-forwards through 20 steps" in run.output
    check_result("own_batches")


@pytest.mark.parametrize("kind", ["own_batches", "trainer"])
@pytest.mark.in_ci("own_batches")
def test_a_resume_of_a_finished_job_keeps_its_files(run, kind, monkeypatch):
    """A finished job has no copy of the best epoch's weights, so saving the model again would write other ones."""
    monkeypatch.setenv("EPOCHS", "6")
    train(run, kind, "")
    expected = results.read(run.work, run.output)
    train(run, kind, "")
    assert "already finished once; it overwrites no file" in run.output
    assert not results.compare(results.read(run.work, run.output), expected).unequal
