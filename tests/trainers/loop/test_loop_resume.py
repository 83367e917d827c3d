"""A loop's own data and schedule continue after a resume as in an uninterrupted job, or else the job stops."""

import re
from pathlib import Path

import pytest
from support.commands import main
from support.cyclic_loops import KINDS
from support.launching import start_torchrun
from support.loop_jobs import assert_same_weights, summary, train, train_script

pytestmark = pytest.mark.slow
ARGUMENTS = "run.workers=1", "--resume", "auto"


def checkpoints():
    return sorted(Path("run/checkpoints").glob("*/step-*"))


@pytest.mark.in_ci("*-cursor-4*", "*-augmented-4*", "*-counter-*", "*-early_batch-*")
@pytest.mark.parametrize(
    ("function", "kind", "stop_at", "check"),
    [
        ("own_loader", "cursor", 4, "stream_position"),
        ("own_loader", "cursor", 9, "stream_position"),
        ("own_loader", "augmented", 4, "stream_position"),
        ("own_loader", "augmented", 8, "stream_position"),
        ("own_data", "early_batch", 4, "stream_position"),
        ("own_data", "global_rng", 4, "stream_position"),  # which also prefetches
        ("rate_by_hand", "counter", 4, "schedule_position"),
    ],
)
def test_what_begins_again_stops_the_job_and_leaves_its_checkpoint(function, kind, stop_at, check, capfd):
    train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at)
    (saved,) = checkpoints()
    train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at, code=2)
    assert f"add {check} to run.allow" in capfd.readouterr().err
    assert saved in checkpoints()


@pytest.mark.in_ci("*-by_step-*", "*-skips_ahead-*", "*-cyclic-*")
@pytest.mark.parametrize(
    ("function", "kind", "stop_at"),
    [
        ("own_loader", "saved_cursor", 4),
        ("own_loader", "by_step", 5),
        ("own_loader", "skips_ahead", 8),
        ("own_loader", "augmented", 7),  # at the end of an epoch
        ("own_data", "example_batch", 4),
        ("rate_by_hand", "saved", 4),
        ("rate_by_hand", "cyclic", 5),
    ],
)
def test_what_continues_is_not_stopped(function, kind, stop_at, capfd):
    train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at)
    records = train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at)
    assert records == train_script(function, *ARGUMENTS, kind=kind, run="whole")
    assert "warning" not in capfd.readouterr().err


def test_a_stopped_job_continues_once_its_loader_is_passed_to_batches():
    train_script("own_loader", *ARGUMENTS, kind="augmented", stop_at=4)
    records = train_script("own_loader", *ARGUMENTS, kind="handed_over")
    assert records == train_script("own_loader", *ARGUMENTS, kind="skips_ahead", run="whole")


@pytest.mark.in_ci("warm_restarts", "ema_every_few_steps")
@pytest.mark.parametrize("kind", KINDS)
def test_a_correct_loop_is_resumed_and_extended_where_its_cycles_end(kind, capfd):
    """The signal comes at the end of the first cycle, and the job is extended at the end of the second."""
    loop = f"loop={{name: 'support.cyclic_loops:main', kind: {kind}}}"
    settings = loop, "run.workers=2" if "ema" in kind else "run.workers=1", "--resume", "auto"
    if "ema" in kind:
        settings = "exchange={method: diloco, tau: 2}", *settings
    for steps in (16, 16, 40):
        train("run", f"train.steps={steps}", *settings)
    assert not re.search("warning|WARNING|Error", capfd.readouterr().err)
    if "total_steps" not in kind and "ema" not in kind:
        train("whole", "train.steps=40", *settings)
        assert_same_weights("run", "whole")


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.in_ci("False")
def test_an_extension_tells_a_forgotten_counter_from_a_saved_one(is_saved, capfd):
    loop = f"loop={{name: 'support.cyclic_loops:with_own_counter', is_saved: {is_saved}}}"
    command = ["train", "loop.yaml", "run.dir=run", loop, *ARGUMENTS]
    assert [main([*command, f"train.steps={steps}"]) for steps in (10, 20)] == [0, 0 if is_saved else 2]
    assert ("add schedule_position to run.allow" in capfd.readouterr().err) != is_saved


@pytest.mark.nightly
@pytest.mark.parametrize("is_saved", [False, True])
def test_the_second_resume_also_comes_at_once_under_torchrun(is_saved):
    loop = f"loop={{name: 'support.cyclic_loops:with_own_counter', is_saved: {is_saved}}}"
    command = "-m", "gosgd", "train", "loop.yaml", "run.dir=run", loop, "exchange={method: gosgd}", "--resume", "auto"
    for steps in (10, 60):
        settings = f"train={{steps: {steps}, stop: each}}", "run.allow=[different_learning_rates]"
        with start_torchrun(Path.cwd(), *command, *settings) as process:
            err = process.communicate()[1]
    assert ("add schedule_position to run.allow" in err) != is_saved
    assert (process.returncode == 0) == is_saved, err


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["persyn", "gosgd", "downpour"])
@pytest.mark.parametrize("kind", ["counter", "saved"])
def test_the_second_resume_tells_a_forgotten_counter_from_a_saved_one_with_several_workers(method, kind, capfd):
    settings = f"exchange={{method: {method}}}", "train={steps: 400, stop: each}", "--resume", "auto"
    settings = "run.allow=[different_learning_rates]", *settings
    loop = f"loop={{name: 'support.cyclic_loops:with_own_counter', is_saved: {kind == 'saved'}}}"
    codes = [main(["train", "loop.yaml", "run.dir=run", loop, *settings]) for _ in range(2)]
    assert codes == [0, 2 if kind == "counter" else 0]
    assert ("add schedule_position to run.allow" in capfd.readouterr().err) == (kind == "counter")
    assert kind == "counter" or (summary("run")["steps"], summary("run")["interrupted"]) == (400, False)
