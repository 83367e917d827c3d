"""Custom training loops with epochs, `eval_data` and CUDA graphs on GPUs."""

import json

import pytest
import torch
from support.commands import Command, environment
from support.gpus import gosgd_with_forks
from support.loop_jobs import summary, weights, write_jobs
from support.script_loops import regression, update
from torch import nn
from torch.nn.functional import mse_loss

import gosgd
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.utils.errors import UserError

pytestmark = pytest.mark.gpu
SHARED_GPU = ["run.workers_per_device=2"] if torch.cuda.device_count() == 1 else []


def train(folder, *words):
    folder.mkdir(exist_ok=True)
    write_jobs(folder)
    with Command(
        folder, ["train", "loop.yaml", "run.dir=run", *SHARED_GPU, *words], environment(), gosgd_with_forks
    ) as process:
        output = "".join(process.communicate())
    assert process.returncode == 0, output
    (folder / "output").write_text(output)
    return folder / "run"


def test_epochs_and_eval_data_match_the_cpu(tmp_path):
    loop = "loop={name: 'script_loops:in_epochs', has_eval_data: true}"
    runs = [train(tmp_path / device, loop, "train.epochs=2", f"run.device={device}") for device in ("cuda", "cpu")]
    torch.testing.assert_close(*map(weights, runs))
    assert summary(runs[0])["loss"] == pytest.approx(summary(runs[1])["loss"], abs=1e-6)


def test_gosgd_merges_between_micro_batches(tmp_path):
    settings = (
        "exchange={method: gosgd, rho: 1}",
        "train={steps: 60, grad_accum_steps: 4, stop: each}",
        "run.device=cuda",
    )
    run = train(tmp_path, "loop.name=script_loops:sees_weights", *settings)
    steps = [json.loads(line)["seen"] for file in run.glob("records-*") for line in file.read_text().splitlines()]
    assert any(seen[0] != seen[-1] for seen in steps)
    assert weights(run)["weight"].item() == pytest.approx(1.5 * 60, rel=0.6), "the compensation lags in a short run"


@pytest.mark.gpu(only="stand-in")
def test_a_graph_that_was_captured_before_attach_sees_the_exchanged_weights(tmp_path):
    run = train(tmp_path, "loop.name=script_loops:captured", "exchange={method: persyn, tau: 2}", "run.device=cuda")
    for rank in range(2):
        assert json.loads((run / f"records-{rank}").read_text())["weight"] == weights(run)["weight"].tolist()


@pytest.mark.gpu(only="stand-in")
@pytest.mark.parametrize(
    ("method", "replicate", "means"),
    [
        ("persyn", 2, [0.5, 0.5, 2.5, 2.5]),
        pytest.param("persyn", 1, [0, 1], marks=pytest.mark.nightly),
        pytest.param("gosgd", 2, [0.5, 0.5, 2.5, 2.5], marks=pytest.mark.nightly),
        pytest.param("fully_sync", 2, [1.5] * 4, marks=pytest.mark.nightly),
    ],
)
def test_sync_batch_norm_stays_in_a_worker_unless_gradients_are_averaged(tmp_path, method, replicate, means):
    settings = f"exchange.method={method}", f"train={{steps: 2, replicate: {replicate}}}", "run.workers_per_device=2"
    run = train(tmp_path, "loop.name=support.worker_loops:grouped", "run.device=cuda", *settings)
    assert [torch.load(run / f"seen-{rank}.pt")["mean"] for rank in range(len(means))] == pytest.approx(means)


def graph_loop(**options):
    return f"loop={json.dumps({'name': 'script_loops:whole_step_graph', **options})}"


PERSYN = "exchange={method: persyn, tau: 3}"


@pytest.fixture(scope="module")
def eager_weights(tmp_path_factory):
    return weights(train(tmp_path_factory.mktemp("eager"), graph_loop(), PERSYN, "run.device=cpu"))


@pytest.mark.parametrize("captures", ["before_attach", "before_steps", "in_loop"])
def test_a_resumed_graph_of_the_whole_step_trains_like_eager_code_on_the_cpu(tmp_path, eager_weights, captures):
    words = graph_loop(captures=captures, stop_at=6), PERSYN, "run.device=cuda"
    assert not (train(tmp_path, *words) / "final/model.safetensors").exists()
    torch.testing.assert_close(weights(train(tmp_path, *words, "--resume", "auto")), eager_weights, rtol=0, atol=1e-4)


@pytest.mark.parametrize("method", ["gosgd, rho: 1, memory: host", "downpour, n_push: 2"])
def test_a_graph_that_is_captured_while_messages_flow_recovers_from_nan(tmp_path, stand_in_log, method):
    loop = graph_loop(captures="in_loop", spoils_at=20)
    run = train(tmp_path, loop, f"exchange={{method: {method}}}", "train={steps: 150, stop: each}", "run.device=cuda")
    assert (tmp_path / "output").read_text().count("recovered with the weights") == 1
    inputs, targets = (tensor.float() for tensor in regression(256).tensors)
    model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
    model.load_state_dict(weights(run))
    assert mse_loss(model(inputs), targets) < 0.1 * targets.var()
    assert not stand_in_log.events("race")


@pytest.mark.gpu(only="real")
@pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
def test_attach_rejects_a_captured_step_because_its_replays_would_exchange_nothing():
    model = nn.Linear(3, 1).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gosgd.attach(model, optimizer):
        update(model, optimizer, [tensor.float().cuda() for tensor in regression(4).tensors])
        with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(UserError, match="after each replay"):
            optimizer.step()


@pytest.mark.gpu(only="real")
def test_each_replay_of_a_step_gets_its_own_learning_rate_factor():
    model, local = nn.Linear(3, 1, bias=False).cuda(), nn.Parameter(torch.zeros(2, device="cuda"))
    scaling, optimizer = (
        LearningRateScaling(lambda: 1.0, FlatParameters(model)),
        torch.optim.SGD([model.weight, local], 0.5),
    )
    scaling.attach(optimizer)
    model.weight.grad, local.grad = torch.ones_like(model.weight), torch.ones_like(local)
    initial, graph = model.weight.detach().clone(), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        optimizer.step()
    for factor in 1.0, 1.5, 0.25:
        scaling.prepare_replay(factor)
        graph.replay()
    torch.testing.assert_close(model.weight.detach(), initial - 0.5 * 2.75)
    assert local.tolist() == [-1.5] * 2
