"""Unusual but valid uses of DDP still work under `gosgd run`."""

import pytest
from safetensors.torch import load_file
from test_collectives import results

pytestmark = pytest.mark.slow

SCRIPT = "../distributed/unusual_models"


def test_regional_compilation_trains_one_model_and_ddp_has_no_copy_of_the_weights(run):
    run.under_gosgd(SCRIPT, ["regions"])
    first, second = results(run)
    assert first["weights"] == second["weights"]
    assert first["in buckets"] == 8  # DDP's buckets hold only one bias vector


def test_a_captured_address_keeps_the_present_weights(run):
    run.under_gosgd(SCRIPT, ["captured"])
    first, second = results(run)
    assert first["at address"] == first["weights"] == second["weights"]
    vector = load_file(run.folder / "run-0/checkpoints/consensus.safetensors")["vector"]
    assert vector[:64].view(8, 8).tolist() == first["weights"]


@pytest.mark.parametrize("size", [1, 2])
def test_a_communication_hook_serves_within_a_group_and_is_otherwise_reported(run, size):
    run.under_gosgd(SCRIPT, ["hook"], options=["--workers", str(2 // size), "--group-size", str(size)])
    assert results(run)[0]["hook calls"] == (32 if size == 2 else 0)
    assert ("communication hook is not called" in run.output) == (size == 1)


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.in_ci("1")
def test_a_compiled_step_of_the_optimizer_traces_no_exchange(run, size):
    run.under_gosgd(SCRIPT, ["compiled step"], options=["--workers", str(2 // size), "--group-size", str(size)])
    first, second = results(run)
    assert first["weights"] == second["weights"]
    assert any("torch/optim" in file for file in first["traced"])
    assert not [file for file in first["traced"] if "/gossip/" in file]
