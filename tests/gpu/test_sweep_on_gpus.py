"""`gosgd sweep` gives each run its own GPUs."""

import pytest
from support.commands import Command, environment

MEETING = """\
import os, pathlib, time
from torch import nn

def model(shape, classes):
    if "RANK" in os.environ:  # each worker waits until that of the other run has started
        pathlib.Path(f"gpu-{os.environ['CUDA_VISIBLE_DEVICES']}").touch()
        while len(list(pathlib.Path().glob("gpu-*"))) < 2:
            time.sleep(0.05)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, classes))
"""


@pytest.mark.gpu(devices=3)
@pytest.mark.nightly
def test_two_runs_train_at_the_same_time_on_the_visible_gpus(tmp_path):
    (tmp_path / "meeting.py").write_text(MEETING)
    words = ["sweep", "digits", "model={name: 'meeting:model'}", "train.steps=5", "seed=0,1", "--workers", "1"]
    with Command(tmp_path, words, environment() | {"CUDA_VISIBLE_DEVICES": "2,0"}) as process:
        assert process.wait() == 0, process.communicate()
    assert sorted(path.name for path in tmp_path.glob("gpu-*")) == ["gpu-0", "gpu-2"]
