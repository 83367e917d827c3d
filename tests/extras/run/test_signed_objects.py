"""Under `gosgd run`, a script's object collectives unpickle only what a process of the same job has sent."""

import json

import pytest

pytestmark = pytest.mark.slow
OPERATIONS = ["all_gather", "gather", "scatter", "broadcast", "send"]


@pytest.mark.in_ci("all_gather")
@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_object_with_a_wrong_signature_is_not_unpickled(run, operation):
    run.under_gosgd("../distributed/foreign_object", [operation, "foreign"], code=2, method=None)
    assert "got an object without this job's signature" in run.output
    assert not (run.work / "unpickled-by-0").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("operation", OPERATIONS)
def test_the_same_object_is_unpickled_with_the_signature_of_the_job(run, operation):
    run.under_gosgd("../distributed/foreign_object", [operation, "own"], method=None)
    assert (run.work / "unpickled-by-0").exists()


def test_a_resumed_job_replays_objects_that_the_earlier_job_has_signed(run):
    options = ["--run-dir", str(run.folder / "run"), "--resume", "auto", "--allow", "public_address"]
    run.under_gosgd("../distributed/objects_in_steps", options=options, method=None)
    assert not list(run.work.glob("seen-*"))
    run.under_gosgd("../distributed/objects_in_steps", options=options, method=None)
    expected = [[f"0/{step}", f"1/{step}", [1, step]] for step in range(30)]
    assert [json.loads((run.work / f"seen-{rank}.json").read_text()) for rank in range(2)] == [expected] * 2
    assert json.loads((run.folder / "run/final/summary.json").read_text())["allowed"] == ["public_address"]
