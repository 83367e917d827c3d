"""What `get_extra_state` returns is saved and restored, or else the job stops."""

import threading

import pytest
import torch
from support.commands import main
from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state, unexchanged_state
from gosgd.utils.checks import FailedCheckError


class Remembering(nn.Linear):
    def __init__(self, memory=None):
        super().__init__(64, 10)
        self.memory = threading.Lock() if memory == "lock" else memory

    def forward(self, inputs):
        return super().forward(inputs.flatten(1))

    def get_extra_state(self):
        return self.memory

    def set_extra_state(self, state):
        self.memory = state


class History:
    pass


@pytest.mark.slow
def test_state_that_cannot_be_saved_stops_the_job_before_training(tmp_path, capfd):
    model = f"model={{name: '{__name__}:Remembering', memory: lock}}"
    assert main(["train", "digits_none", model, "train.steps=3", "run.workers=1", f"run.dir={tmp_path}/run"]) == 2
    assert "add model_state to run.allow" in capfd.readouterr().err


def test_state_of_an_unknown_class_stops_a_resume_until_that_class_is_declared_safe():
    trained, fresh = Remembering(History()), Remembering()
    state = unexchanged_state(trained, FlatParameters(trained))
    with pytest.raises(FailedCheckError, match="add_safe_globals"):
        load_unexchanged_state(fresh, state)
    with torch.serialization.safe_globals([History]):
        load_unexchanged_state(fresh, state)
    assert isinstance(fresh.memory, History)
