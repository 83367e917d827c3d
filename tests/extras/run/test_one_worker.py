"""A trainer that starts with one worker has no DDP, but can still be restarted, resumed and joined."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from script_runs import Run
from support.commands import Command, environment
from support.remote_objects import until

pytestmark = pytest.mark.slow

SCRIPT, STEPS = "../balanced/one_worker", 100
LIBRARIES = ["lightning", "transformers"]


def train(run, words, options=()):
    run.under_gosgd(SCRIPT, words.split(), options=["--workers", "1", *options], method=None)


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.in_ci("transformers")
def test_the_model_is_that_of_torchrun(run, tmp_path_factory, with_libraries, library):
    alone = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
    alone.under_torchrun(SCRIPT, [library], ranks=1)
    train(run, library)
    torch.testing.assert_close(torch.load(run.work / "model.pt"), torch.load(alone.work / "model.pt"))


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.in_ci("transformers")
def test_a_resume_continues_where_the_job_has_stopped(run, library):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    train(run, f"{library} stop", options)
    assert not (run.work / "model.pt").exists()
    train(run, f"{library} stop", options)
    assert STEPS <= len(run.notes("forward")) < STEPS + 5, run.output


def test_a_killed_worker_is_restarted(run):
    train(run, "lightning die")
    assert (run.work / "model.pt").exists()


def test_a_worker_joins_and_takes_batches(run):
    def join():
        until(lambda: len(run.notes("forward", 0)) > 5)
        variables = environment() | {"NOTES": str(run.notes_folder), "GUEST": "1"}
        with Command(run.work, ["run", "--join", str(run.folder / "run-0")], variables) as guest:
            return guest.wait(), guest.output(1)

    with ThreadPoolExecutor() as thread:
        joined = thread.submit(join)
        train(run, "lightning wait")
    code, output = joined.result()
    assert code == 0, output
    assert len(run.notes("forward", 0)) < STEPS - 5, run.output
