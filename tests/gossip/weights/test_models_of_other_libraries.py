"""Flattened weights work with models that other libraries wrap, save or quantize."""

import copy

import pytest
import torch
from safetensors.torch import load_file, save_model
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DataParallel

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.model_state import split_state_dict


def test_data_parallel_and_nested_fsdp1_wrappers_are_rejected():
    with pytest.raises(
        ValueError, match=r"got a model wrapped in DataParallel, expected the model itself: pass model\.module"
    ):
        FlatParameters([DataParallel(nn.Linear(2, 2)), nn.Linear(2, 2)])
    sharded = FullyShardedDataParallel.__new__(FullyShardedDataParallel)  # its constructor needs an accelerator
    nn.Module.__init__(sharded)
    sharded._fsdp_wrapped_module = nn.Linear(2, 2)
    with pytest.raises(ValueError, match=r"got a model wrapped in FullyShardedDataParallel, expected .* fully_shard"):
        FlatParameters(nn.Sequential(sharded))


@pytest.mark.parametrize("channels_last", [False, True])
def test_serialization_does_not_treat_flattened_tensors_as_tied(tmp_path, channels_last):
    model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Conv2d(4, 2, 3))
    if channels_last:
        model = model.to(memory_format=torch.channels_last)
    flat = FlatParameters(model)
    save_model(model, str(tmp_path / "model.safetensors"))
    assert load_file(tmp_path / "model.safetensors").keys() == model.state_dict().keys()
    copied = copy.deepcopy(model)
    flat.vector.add_(1)
    assert all(not torch.equal(one, other) for one, other in zip(model.parameters(), copied.parameters(), strict=True))
    accelerate = pytest.importorskip("accelerate.utils")
    assert accelerate.clean_state_dict_for_safetensors(model.state_dict()).keys() == model.state_dict().keys()


class Quantized(torch.Tensor):
    """A tensor subclass like torchao's, which wraps two tensors and supports only a few operations."""

    @staticmethod
    def __new__(cls, values, scale):
        return torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=torch.bfloat16)

    def __init__(self, values, scale):
        self.values, self.scale = values, scale

    def __tensor_flatten__(self):
        return ["values", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, function, types, arguments=(), options=None):
        if function is torch.ops.aten.detach.default:
            return cls(arguments[0].values, arguments[0].scale)
        raise NotImplementedError(function)


def adapted(value: int) -> nn.Module:
    """Return a model with a frozen quantized base and trainable weights, as in LoRA."""
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2))
    frozen = Quantized(torch.full((2, 2), value, dtype=torch.int8), torch.ones(2))
    model[0].weight = nn.Parameter(frozen, requires_grad=False)
    return model


def test_fingerprint_covers_frozen_quantized_weights():
    assert FlatParameters(adapted(1)).fingerprint == FlatParameters(adapted(1)).fingerprint
    assert FlatParameters(adapted(1)).fingerprint != FlatParameters(adapted(2)).fingerprint


def test_frozen_quantized_weights_are_saved_separately_from_plain_tensors():
    model = adapted(1)
    flat = FlatParameters(model)
    assert model[0].weight not in flat and model[1].weight in flat
    tensors, others = split_state_dict(model)
    assert (set(tensors), set(others)) == ({"1.weight", "1.bias"}, {"0.weight"})
