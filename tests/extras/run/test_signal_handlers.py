"""A script's own handlers for shutdown signals are called, as under torchrun."""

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
def test_a_script_with_local_steps_saves_after_the_signal_of_its_launcher(run):
    run.under_gosgd(SCRIPT, ["SIGTERM", "saves"])
    assert result(run) == [signal.SIGTERM]
    assert json.loads((run.folder / "run-0/final/summary.json").read_text())["interrupted"]


@pytest.mark.parametrize("method", [None, pytest.param("gosgd", marks=pytest.mark.nightly)])
def test_ctrl_c_raises_a_keyboard_interrupt_after_the_checkpoint(run, method):
    run.under_gosgd("../balanced/catches_ctrl_c", code=130, method=method)
    assert result(run).keys() == result(run, "result-1.pt").keys() == {"weight", "bias"}
    assert json.loads((run.folder / "run-0/final/summary.json").read_text())["interrupted"]
    assert (run.folder / "run-0/checkpoints/consensus.safetensors").exists() and "Traceback" not in run.output


@pytest.mark.nightly
def test_ctrl_c_raises_a_keyboard_interrupt_in_a_script_without_ddp(run):
    run.under_gosgd("../balanced/catches_ctrl_c", ["plain"], code=130, method=None)
    assert result(run).keys() == {"weight", "bias"}


@pytest.mark.nightly
@pytest.mark.parametrize("method", [None, "gosgd"])
def test_gosgd_stops_a_script_whose_handler_does_not(run, method):
    run.under_gosgd(SCRIPT, ["SIGTERM"], method=method)
    assert result(run) == [signal.SIGTERM]
    assert (run.folder / "run-0/checkpoints/consensus.safetensors").exists()
