"""A loop's own data and schedule continue after a resume as in an uninterrupted job, or else the job stops."""

from pathlib import Path

import pytest
from support.loop_jobs import train_script

pytestmark = pytest.mark.slow
ARGUMENTS = "run.workers=1", "--resume", "auto"


def checkpoints():
    return sorted(Path("run/checkpoints").glob("*/step-*"))


@pytest.mark.in_ci("*-cursor-*", "*-augmented-*", "*-counter-*", "*-early_batch-*")
@pytest.mark.parametrize(
    ("function", "kind", "stop_at", "check"),
    [
        ("own_loader", "cursor", 4, "stream_position"),
        ("own_loader", "cursor", 10, "stream_position"),
        ("own_loader", "augmented", 4, "stream_position"),
        ("own_loader", "augmented", 8, "stream_position"),
        ("own_data", "early_batch", 4, "stream_position"),
        ("own_data", "global_rng", 4, "stream_position"),  # which also prefetches
        ("rate_by_hand", "counter", 4, "schedule_position"),
    ],
)
def test_what_begins_again_stops_the_job_and_leaves_its_checkpoint(function, kind, stop_at, check, capfd):
    train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at)
    saved = checkpoints()
    train_script(function, *ARGUMENTS, kind=kind, stop_at=stop_at, code=2)
    assert f"add {check} to run.allow" in capfd.readouterr().err
    assert checkpoints() == saved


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
