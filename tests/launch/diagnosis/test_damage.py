"""Damage that raises no error is named, and so is the reason why a rank is slow."""

import pytest
import torch
from safetensors.torch import load_file
from troubled_jobs import troubled

from gosgd.extras.run.health.losses import is_damaged

NAN = "warning: the loss of step 9 was nan on rank 1, and its update has left weights that are not finite"


@pytest.mark.slow
def test_damage_is_named_again_after_the_summary_and_replaces_no_checkpoint(tmp_path):
    with troubled(tmp_path, "drift=5 nan=9 stuck=12", "--checkpoint-every=0.000001") as job:
        job.says(NAN)
        job.says("warning: after 8 steps the weights of rank 1 differ from those of rank 0, in 1.bias;")
        job.release("stuck")
        job.ends(0)
        assert job.output.count(NAN) == job.output.count("in 1.bias") == 2
        assert all("warning: " in one for one in job.output.splitlines()[-2:])
        job.says("the checkpoint of step 20 could not be written: the weights are not finite")
    assert load_file(job.run / "checkpoints/consensus.safetensors")["vector"].isfinite().all()


@pytest.mark.slow
def test_a_loss_that_is_not_finite_is_named_with_fsdp(tmp_path):
    with troubled(tmp_path, "fsdp nan=9") as job:
        job.ends(0)
        job.says(NAN)


@pytest.mark.slow
@pytest.mark.parametrize("troubles", ["scaler nan=9", "repaired_nan=9"])
def test_a_loss_that_the_script_handles_gives_no_warning(tmp_path, troubles):
    with troubled(tmp_path, troubles) as job:
        job.ends(0)
        assert "warning" not in job.output


@pytest.mark.slow
def test_the_summary_tells_slow_data_from_slow_computation(tmp_path):
    with troubled(tmp_path, "slow_data slow_model steps=14", "--workers=3", "--steps=equal") as job:
        job.ends(0)
        job.says("rank 1 is slow in its data")
        job.says("rank 2 is slow in its computation")


@pytest.mark.parametrize(
    ("values", "expected"),
    [([1, float("nan")], True), ([1, float("inf")], True), ([float("-inf")] * 2, True), ([1, float("-inf")], False)],
)
def test_a_mask_in_the_weights_is_no_damage(values, expected):
    assert is_damaged(torch.tensor(values)) is expected
