"""Tests the backup of a rank's local weights, which are restored after the model has held the consensus weights."""

import pytest
import torch

from gosgd.extras.run.recovery.model_state import ModelState


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_copy_restores_small_and_large_tensors_with_any_strides(dtype):
    model = torch.nn.Conv2d(512, 512, 3, dtype=dtype).to(memory_format=torch.channels_last)
    before = [parameter.detach().clone() for parameter in model.parameters()]
    state = ModelState(model)
    copy = state.copy()
    for parameter in model.parameters():
        parameter.data.zero_()
    state.write(copy)
    assert all(map(torch.equal, model.parameters(), before))
