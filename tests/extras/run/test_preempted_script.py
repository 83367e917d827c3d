"""A script that resumes from its own checkpoint after a preemption loses no output."""

import re

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator


@pytest.mark.slow
@pytest.mark.parametrize(("module", "has_periodic_checkpoint"), [("torch", False), ("pickle", True)])
def test_files_terminal_and_tensorboard_have_every_step(run, module, has_periodic_checkpoint):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    options += ["--checkpoint-every", "0.001s"] if has_periodic_checkpoint else []
    run.under_gosgd("../balanced/preempted", [module], options=options, method=None)
    assert (run.folder / "run-0/checkpoints/consensus.safetensors").exists() == has_periodic_checkpoint
    run.under_gosgd("../balanced/preempted", [module], options=options, method=None)
    steps = [str(step) for step in range(16)]
    assert (run.work / "log.txt").read_text().split() == steps
    assert re.findall(r"<(\d+)>", run.output) == steps  # the output includes both jobs
    events = EventAccumulator(str(run.work / "events-0")).Reload().Scalars("step")
    assert sorted(event.value for event in events) == list(range(16))
