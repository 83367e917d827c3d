"""Recurrent layers, fused optimizers, expandable segments and `reduce-overhead` work with the flat vector."""

import copy
import json
import warnings

import pytest
import torch
from support.commands import Command, environment
from support.gpus import gosgd_with_forks
from support.loop_jobs import summary, weights, write_jobs
from torch import nn

import gosgd
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.model_state import unexchanged_state
from gosgd.trainers.checkpoints.vector_layout import describe_layout

pytestmark = pytest.mark.gpu


def run_gosgd(folder, *words, **variables):
    with Command(folder, words, environment() | variables, gosgd_with_forks) as process:
        output = "".join(process.communicate())
    assert process.returncode == 0, output
    return output


def test_recurrent_weights_keep_their_storage_and_are_saved_only_in_the_vector(monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "is_acceptable", lambda _: False)  # the emulator has no cuDNN
    model = nn.ModuleDict({"rnn": nn.GRU(3, 5, 2), "head": nn.Linear(5, 1)})
    on_cpu = copy.deepcopy(model)
    addresses = [weight.data_ptr() for weight in model.cuda().rnn.parameters()]
    flat, flat_on_cpu = FlatParameters(model), FlatParameters(on_cpu)
    flat.load_part(2 * flat_on_cpu.vector)
    assert [weight.data_ptr() for weight in model.rnn.parameters()] == addresses
    assert torch.equal(model.rnn.weight_hh_l1.cpu(), 2 * on_cpu.rnn.weight_hh_l1)
    assert describe_layout(model, flat) == describe_layout(on_cpu, flat_on_cpu)
    assert flat.fingerprint == flat_on_cpu.fingerprint and not unexchanged_state(model, flat)["tensors"]


@pytest.mark.gpu(only="real")
@pytest.mark.parametrize("layer", [nn.LSTM, nn.GRU, nn.RNN])
def test_cudnn_does_not_repack_recurrent_weights(layer):
    model, inputs = layer(6, 10, 2, bidirectional=True).cuda(), torch.randn(4, 2, 6).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    with gosgd.attach(model, optimizer) as exchange, warnings.catch_warnings(action="error"):
        for step in range(4):
            if step == 2:
                model.flatten_parameters()
            optimizer.zero_grad()
            model(inputs)[0].sum().backward()
            optimizer.step()
            for weight, start in zip(model.parameters(), exchange.flat.parameter_starts, strict=True):
                assert torch.equal(exchange.flat.vector[start : start + weight.numel()], weight.flatten())
        assert len({weight.untyped_storage().data_ptr() for weight in model.parameters()}) == 1


@pytest.mark.gpu(only="real")
def test_resumed_lstm_with_fused_adam_and_expandable_segments_matches_the_cpu(tmp_path):
    write_jobs(tmp_path)
    loop = f"loop={json.dumps({'name': 'script_loops:recurrent', 'stop_at': 6})}"
    words = "train", "loop.yaml", loop, "exchange={method: persyn, tau: 3}", "run.workers_per_device=2"
    run_gosgd(tmp_path, *words, "run.dir=cpu", "run.device=cpu", "loop.stop_at=null")
    for resume in ([], ["--resume", "auto"]):
        output = run_gosgd(tmp_path, *words, "run.dir=gpu", *resume, PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
        assert "contiguous chunk" not in output
    torch.testing.assert_close(weights(tmp_path / "gpu"), weights(tmp_path / "cpu"), rtol=0, atol=1e-5)


@pytest.mark.gpu(only="real")
def test_language_model_and_its_loss_run_as_cuda_graphs(tmp_path):
    words = "train", "gpt", "--workers", "1", "model.layers=1", "train.steps=20", "optimizer.schedule.warmup=2"
    run_gosgd(tmp_path, *words, "run.dir=eager")
    output = run_gosgd(tmp_path, *words, "run.dir=graphs", "train.compile=reduce-overhead")
    assert "skipping cudagraphs" not in output
    assert summary(tmp_path / "graphs")["loss"] == pytest.approx(summary(tmp_path / "eager")["loss"], rel=0.02)
