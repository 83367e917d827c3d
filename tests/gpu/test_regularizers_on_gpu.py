"""On a GPU, regularizers batch small layers together and match the float64 results of the CPU."""

import json

import pytest
import torch
from support.gpus import blocked
from torch import nn

from benchmarks.gpu import operations
from gosgd.regularizers import MeanSquare, MutualInformation, Reve, Shade, VarianceConstancy, layer_batching
from gosgd.regularizers.row_space import row_space

pytestmark = pytest.mark.gpu


def convolutions():
    twice, relu = nn.Conv2d(3, 3, 2), nn.ReLU(inplace=True)
    layers = [nn.Conv2d(2, 3, 3), relu, twice, relu, twice, relu, nn.Flatten(), nn.Linear(12, 5), relu, nn.Linear(5, 4)]
    return nn.Sequential(*layers).to(memory_format=torch.channels_last), torch.randn(6, 2, 6, 6), None


def padded_sequences():
    layers = [nn.Linear(2, 8), nn.ReLU(inplace=True), nn.Linear(8, 3), nn.Tanh(), nn.Flatten(), nn.Linear(15, 7)]
    mask = torch.arange(5) < torch.tensor([5, 3, 4, 5, 1, 2])[:, None]
    return nn.Sequential(*layers, nn.ReLU(), nn.Linear(7, 4)), torch.randn(6, 5, 2), mask


def three_steps(build, kind, options, device, dtype):
    """Return the last loss, the accumulated gradients and the moving averages."""
    torch.manual_seed(0)
    model, x, mask = build()
    model, x = model.to(device, dtype), x.to(device, dtype)
    regularizer = kind(model, example_inputs=x, weight=0.5, **options)
    for step in range(3):
        if mask is not None:
            regularizer.set_mask(mask.to(device))
        model(x + step)
        loss = regularizer(torch.arange(6, device=device) % 4)
        (3 * loss).backward()
    gradients = [one.grad for one in (*model.parameters(), *regularizer.parameters()) if one.grad is not None]
    return [one.detach().cpu().double() for one in (loss, *gradients, *regularizer.buffers())]


@pytest.mark.parametrize("bucket", [1 << 24, 700, 150])
@pytest.mark.parametrize("build", [convolutions, padded_sequences])
@pytest.mark.parametrize(
    ("kind", "options"),
    [(Shade, {}), (Shade, {"form": "sigmoid", "reduction": "sum"}), (VarianceConstancy, {"n": 2}), (MeanSquare, {})],
)
def test_regularizing_layers_in_batches_on_gpu_matches_per_layer_cpu_results(monkeypatch, bucket, build, kind, options):
    monkeypatch.setitem(layer_batching.BUCKET_ELEMENTS, "cuda", bucket)
    options = options | {"layer_weights": {"2": 0.3}}
    expected = three_steps(build, kind, options, "cpu", torch.float64)
    for dtype, tolerance in ((torch.float64, 1e-11), (torch.float32, 1e-4)):
        found = three_steps(build, kind, options, "cuda", dtype)
        torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance / 10)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("kind", [Shade, VarianceConstancy])
def test_regularizing_half_precision_activations_on_gpu_matches_cpu(kind, dtype):
    found, expected = (three_steps(padded_sequences, kind, {}, device, dtype) for device in ("cuda", "cpu"))
    torch.testing.assert_close(found, expected, rtol=0.05, atol=0.02)


@pytest.mark.parametrize("shape", [(10, 104), (40, 12)])
@pytest.mark.parametrize("values", [[1.0] * 10, [30, 3, 0.3, 0.03], [1e-6], []])
def test_row_space_on_gpu_matches_known_basis(shape, values):
    torch.manual_seed(0)
    left, right = (torch.linalg.qr(torch.randn(side, len(values)).double()).Q for side in shape)
    basis = row_space((left * torch.tensor(values) @ right.T).float().cuda()).cpu().double()
    torch.testing.assert_close(basis @ basis.T, right @ right.T, rtol=0, atol=1e-4)


@pytest.mark.gpu(only="stand-in")
@pytest.mark.parametrize("kind", [Shade, VarianceConstancy, Reve])
def test_new_batch_size_needs_no_host_device_sync(kind):
    model, x, _ = convolutions()
    model, x, targets = model.cuda(), x.cuda(), torch.zeros(6, dtype=torch.long, device="cuda")
    regularizer = kind(model, example_inputs=x)
    model(x)
    regularizer(targets).backward()  # warm-up: the first call synchronizes to check that the loss is finite
    with blocked(torch.accelerator.current_stream()):
        pending = torch.cuda.current_stream().record_event()
        model(x[:5])
        regularizer(targets[:5]).backward()
        assert not pending.query()


@pytest.mark.parametrize("name", ["shade", "vcl"])
def test_cifar10_step_stays_within_operator_count_budget(name):
    assert operations.count("none")["operations"] < operations.count(name)["operations"] <= 130


@pytest.mark.nightly
def test_resnet50_step_stays_within_operator_count_budget(tmp_path):
    operations.main(["--quick", "--json", str(tmp_path / "counts.json")])
    assert json.loads((tmp_path / "counts.json").read_text())["results"]["ResNet-50, shade"]["operations"] <= 800


def test_mutual_information_does_not_reseed_the_gpu():
    """Otherwise all workers of a script would draw the same dropout masks."""
    model = nn.Sequential(nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 2)).cuda()
    torch.manual_seed(7)
    MutualInformation(model, example_inputs=torch.ones(4, 2).cuda())
    assert torch.cuda.initial_seed() == 7
