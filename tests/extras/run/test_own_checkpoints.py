"""A script that writes its own checkpoints can still be restarted and resumed."""

import pytest
import torch
from script_runs import Run, files

pytestmark = pytest.mark.slow

SCRIPT = "../balanced/own_checkpoints"


@pytest.mark.parametrize("library", ["torch", "transformers"])
@pytest.mark.in_ci("torch")
def test_a_rank_that_is_killed_while_it_saves_does_not_load_that_checkpoint(run, library):
    run.under_gosgd(SCRIPT, [library, "die"], method=None)
    assert "restart 1 of 3" in run.output and "restart 2 of 3" not in run.output, run.output
    assert "was removed, because rank 0 failed" in run.output
    torch.testing.assert_close(torch.load(run.work / "model-0.pt"), torch.load(run.work / "model-1.pt"))


def test_a_restarted_rank_that_has_no_step_to_repeat_gets_the_whole_state(run, tmp_path_factory, with_libraries):
    ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
    ddp.under_torchrun(SCRIPT, ["numpy"])
    run.under_gosgd(SCRIPT, ["numpy", "die"], method=None)
    assert "restart 1 of 3" in run.output and "restart 2 of 3" not in run.output, run.output
    for rank in (0, 1):
        torch.testing.assert_close(torch.load(run.work / f"model-{rank}.pt"), torch.load(ddp.work / "model-0.pt"))


def test_a_static_graph_needs_steps_of_its_own_before_a_restarted_rank_sums_again(run):
    run.under_gosgd(SCRIPT, ["numpy", "die", "static"], method=None)
    assert "from step 12 on the job lacks the samples of rank 0" in run.output, run.output
    torch.testing.assert_close(torch.load(run.work / "model-0.pt"), torch.load(run.work / "model-1.pt"))


@pytest.mark.parametrize("library", ["accelerate", "lightning"])
@pytest.mark.in_ci("accelerate")
def test_a_library_that_names_its_checkpoints_itself_is_resumed(run, tmp_path_factory, with_libraries, library):
    ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
    ddp.under_torchrun(SCRIPT, [library])
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    for _ in range(2):
        assert not (run.work / "model-0.pt").exists()
        run.under_gosgd(SCRIPT, [library, "stop"], options=options, method=None)
    torch.testing.assert_close(torch.load(run.work / "model-0.pt"), torch.load(ddp.work / "model-0.pt"))
    assert library == "lightning" or files(run.work) == files(ddp.work)  # Lightning's logger starts a new folder
