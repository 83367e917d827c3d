"""Diagnosis of silent corruption, such as NaN weights, and of slow ranks."""

import pytest
import torch
from safetensors.torch import load_file
from troubled_jobs import troubled

from gosgd.extras.run.health.losses import is_damaged

NAN = "warning: the loss of step 9 was nan on rank 1, and its update has left weights that are not finite"


@pytest.mark.slow
def test_nan_is_reported_again_at_job_end_and_never_saved_to_checkpoint(tmp_path):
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
def test_non_finite_loss_is_reported_with_fsdp(tmp_path):
    with troubled(tmp_path, "fsdp nan=9") as job:
        job.ends(0)
        job.says(NAN)


@pytest.mark.slow
@pytest.mark.parametrize("troubles", ["scaler nan=9", "repaired_nan=9"])
def test_non_finite_loss_handled_by_script_does_not_warn(tmp_path, troubles):
    with troubled(tmp_path, troubles) as job:
        job.ends(0)
        assert "warning" not in job.output


@pytest.mark.slow
def test_summary_distinguishes_slow_data_loading_from_slow_compute(tmp_path):
    with troubled(tmp_path, "slow_data slow_model steps=14", "--workers=3", "--steps=equal") as job:
        job.ends(0)
        job.says("rank 1 is slow in its data")
        job.says("rank 2 is slow in its computation")


@pytest.mark.parametrize(
    ("values", "expected"),
    [([1, float("nan")], True), ([1, float("inf")], True), ([float("-inf")] * 2, True), ([1, float("-inf")], False)],
)
def test_non_finite_weights_count_as_corrupt_except_for_negative_inf_mask_entries(values, expected):
    assert is_damaged(torch.tensor(values)) is expected
