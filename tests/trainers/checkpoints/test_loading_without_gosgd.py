"""The manual's recipe for loading a final model with safetensors and PyTorch alone."""

import torch
from safetensors.torch import load_file
from torch import nn

from gosgd.trainers.checkpoints.final_model import save_model


def tied_model():
    model = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5))
    model[1].weight = model[0].weight
    model.register_buffer("scales", torch.randn(4).to(torch.float8_e4m3fn))
    return model


def test_tied_weights_and_extra_state_load_strictly(tmp_path):
    trained, model = tied_model(), tied_model()
    save_model(trained, tmp_path)
    model.load_state_dict(load_file(tmp_path / "model.safetensors") | torch.load(tmp_path / "extra_state.pt"))
    assert model[1].weight is model[0].weight
    for name, tensor in trained.state_dict().items():
        assert torch.equal(model.state_dict()[name].float(), tensor.float())
