"""A script's own handlers of stop signals are called, as under torchrun."""

import json
import signal

import pytest
from own_loop import result

pytestmark = pytest.mark.slow
SCRIPT = "../balanced/own_handler"


@pytest.mark.parametrize(("name", "code"), [("SIGTERM", 0), pytest.param("SIGINT", 130, marks=pytest.mark.nightly)])
def test_a_script_makes_further_steps_and_saves_after_the_signal_of_its_launcher(run, name, code):
    run.under_gosgd(SCRIPT, [name, "saves"], code, method=None)
    assert result(run) == [signal.Signals[name]]
    assert json.loads((run.folder / "run-0/final/summary.json").read_text())["interrupted"]
    assert "gosgd writes no checkpoint" in run.output


@pytest.mark.nightly
def test_gosgd_stops_a_script_whose_handler_does_not(run):
    run.under_gosgd(SCRIPT, ["SIGTERM"], method=None)
    assert result(run) == [signal.SIGTERM]
    assert (run.folder / "run-0/checkpoints/consensus.safetensors").exists()
