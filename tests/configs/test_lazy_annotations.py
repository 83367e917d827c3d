"""Users' annotations may name what only a type checker imports, because Python evaluates them on demand."""

# ruff: noqa: F821

import pytest
import torch
from torch import nn

from gosgd.regularizers.padding import PaddingMaskTracker
from gosgd.trainers.data.batch import to_device
from gosgd.trainers.loop.evaluator import check_arguments


def test_the_attention_mask_of_a_model_is_found():
    class Net(nn.Module):
        def forward(self, inputs: Unknown, attention_mask: Unknown) -> Unknown:
            return inputs

    model, mask = Net(), torch.tensor([[1, 0]])
    tracker = PaddingMaskTracker(model)
    model(torch.zeros(1, 2), mask)
    assert tracker.mask.tolist() == mask.tolist()


def test_a_batch_moves_itself():
    class Batch:
        def to(self, device: Unknown, non_blocking: bool = True) -> Unknown:
            return device.type, non_blocking

    assert to_device(Batch(), torch.device("cpu")) == ("cpu", False)


def test_the_arguments_of_evaluate_are_checked():
    def evaluate(model: Unknown) -> Unknown: ...

    with pytest.raises(ValueError, match=r"expected evaluate\(model, batch\)"):
        check_arguments(evaluate, has_data=True)
