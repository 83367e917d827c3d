"""PowerSGD's simulated bytes and its advised rank, compared with the all-reduces of PyTorch's hook."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from gosgd.configs import load
from gosgd.gossip.simulation.options import SimulateConfig, count_shapes
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain.recommendation import recommend
from gosgd.launch.jobs.cluster_prediction import predict
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.utils.errors import UserError

BLOCK = [(768,), (768,), (768, 2304), (2304,), (768, 768), (768,), (768,), (768,), (768, 3072), (3072,), (3072, 768)]
GPT2 = [(50257, 768), (1024, 768), *[*BLOCK, (768,)] * 12, (768,), (768,)]
PARAMETERS = nn.ParameterList(torch.empty(shape, device="meta") for shape in GPT2)
CLUSTER = {"step_time": 1, "bandwidth": "1Gbit/s", "model_size": "497759232B", "model_shapes": count_shapes(PARAMETERS)}
JOB = "name: j\ndata: {name: digits}\nmodel: {name: mlp}\noptimizer: {name: adamw}\ntrain: {epochs: 1}\n"


def bytes_of_the_hook(rank, dtype):
    """Count what the hook passes to `all_reduce` for GPT-2. Meta tensors spare the gigabytes, and need no group."""
    gradients = [torch.empty(shape, dtype=dtype, device="meta") for shape in GPT2]
    values = torch.empty(sum(map(torch.numel, gradients)), dtype=dtype, device="meta")
    bucket = SimpleNamespace(buffer=lambda: values, gradients=lambda: gradients, index=lambda: 0, is_last=lambda: False)
    state = PowerSGDState(SimpleNamespace(size=lambda: 2), rank, 2, batch_tensors_with_same_shape=True)
    state.iter, sizes = 2, []

    def all_reduce(tensor, **_):
        sizes.append(tensor.nbytes)
        future = torch.futures.Future()
        future.set_result([tensor])
        return SimpleNamespace(get_future=lambda: future)

    with mock.patch.object(dist, "all_reduce", all_reduce):
        powerSGD_hook(state, bucket).wait()
    return sum(sizes)


def job(tmp_path, workers, exchange):
    (tmp_path / "job.yaml").write_text(f"{JOB}run: {{workers: {workers}}}\nexchange: {exchange}\n")
    return load(tmp_path / "job.yaml", [], RunConfig).config


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "rank"), [("null", 4), ("bfloat16", 4), ("null", 200)])
def test_the_bytes_for_gpt2_are_those_of_the_hook(dtype, rank, tmp_path):
    """At rank 200, the square matrices are sent whole."""
    run = job(tmp_path, 2, f"{{method: fully_sync, compress: {{name: powersgd, rank: {rank}, dtype: {dtype}}}}}")
    cluster = SimulateConfig.of(**CLUSTER)
    predicted = predict(run, get_method_options(run), cluster, FlatParameters(nn.Linear(48, 48)))
    nbytes = bytes_of_the_hook(rank, torch.float32 if dtype == "null" else torch.bfloat16)
    assert predicted.node_bytes == nbytes  # each of two workers sends one copy in a ring
    assert predicted.step_s == pytest.approx(1 + nbytes / 125e6)


@pytest.mark.slow
def test_the_advised_rank_fills_half_a_step(tmp_path):
    run = job(tmp_path, 32, "{method: none}")
    link, _ = recommend(run, SimulateConfig.of(**CLUSTER), None, 100e6, has_data=True)
    assert "name: powersgd, rank: 48," in str(link["advice"])
    seconds = [2 * 31 / 32 * bytes_of_the_hook(rank, torch.float32) / 2 / 100e6 for rank in (48, 64)]
    assert seconds[0] < 0.5 < seconds[1]
    link, _ = recommend(run, SimulateConfig.of(**CLUSTER | {"model_shapes": None}), None, 100e6, has_data=True)
    assert "powersgd" not in str(link["advice"]), "no rank is known to suit a model without shapes"


def test_shapes_are_counted_for_trained_tensors():
    model = nn.Sequential(nn.Conv1d(2, 3, 5), nn.Linear(4, 3), nn.Linear(9, 9).requires_grad_(False))
    model.scale = nn.Parameter(torch.tensor(1.0))
    assert count_shapes(model.parameters()) == {"1x1": 1, "3x10": 1, "3x1": 2, "3x4": 1}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model_shapes": {"768*768": 1}}, "expected a shape such as 768x3072"),
        ({"model_shapes": {"0x4": 1}}, "expected a shape such as 768x3072"),
        ({"model_shapes": {}}, "expected a shape such as 768x3072"),
        ({"model_shapes": {"768x1": 0}}, "got 0"),
        ({"model_size": None}, "got model_shapes without model_size"),
    ],
)
def test_invalid_shapes_are_rejected(changes, message):
    with pytest.raises(UserError, match=message):
        SimulateConfig.of(**CLUSTER | changes)
