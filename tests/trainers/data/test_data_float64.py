"""A float64 model's inputs are not rounded to float32 on the way."""

import pytest
import torch
from support.simulated_jobs import train
from torch.utils.data import DataLoader, TensorDataset

import gosgd

COMPONENTS = "test_data_float64"


def samples(loader=False):
    inputs = torch.randn(32, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    dataset = TensorDataset(inputs, inputs.argmax(1))
    return (DataLoader(dataset, 8, shuffle=True), DataLoader(dataset, 8)) if loader else (dataset, dataset)


def linear():
    return torch.nn.Linear(3, 3).double()


@pytest.mark.slow
@pytest.mark.parametrize("loader", [False, True])
def test_the_loss_has_the_precision_of_float64(loader, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = f"data={{name: '{COMPONENTS}:samples', loader: {loader}}}"
    summary = train("run", data, f"model={{name: '{COMPONENTS}:linear'}}", "run.workers=2", "data.batch_size=8")
    run = gosgd.open_run("run")
    inputs, labels = samples()[1].tensors
    expected = torch.nn.functional.cross_entropy(run.load_model()(inputs), labels).item()
    assert [summary["loss"], run.evaluate()["loss"]] == pytest.approx([expected] * 2, rel=1e-13, abs=0)
