"""Precision, compilation, memory format and profiling of the local training step on the CPU."""

import json
import os
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.train_workers import train
from torch import nn

from gosgd.configs import load
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import to_channels_last
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings import rng_state
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.torch_settings.profiling import ProfileOptions, StepProfiler

RUN = """
name: tiny
data: {name: digits, batch_size: 16}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.5}
exchange: {method: gosgd, rho: 1.0}
train: {steps: 12}
run: {tensorboard: false}
"""


def run_of(folder, *overrides):
    path = folder / "run.yaml"
    path.write_text(RUN)
    return load(path, overrides, RunConfig).config


@dataclass
class Same:
    """A batch iterator that repeats one batch forever."""

    inputs: torch.Tensor
    targets: torch.Tensor
    steps_per_epoch: float = 1.0

    @property
    def batch_size(self):
        return len(self.inputs)

    def __next__(self):
        return self.inputs, self.targets

    def state_dict(self):
        return {"steps_per_epoch": 1}

    def load_state_dict(self, state):
        pass


def task():
    torch.manual_seed(0)
    return Same(torch.randn(32, 6), torch.randint(0, 3, (32,)))


def trainer(folder, model, batches, *overrides, **options):
    return SoloTrainer(run_of(folder, *overrides), model, batches, torch.device("cpu"), **options)


def trained(folder, *overrides, steps=30):
    torch.manual_seed(1)
    model = nn.Linear(6, 3)
    local = trainer(folder, model, task(), *overrides)
    for step in range(steps):
        local.step_at(step)
    return model, local


@pytest.mark.parametrize("precision", ["tf32", "bf16", "fp16"])
@pytest.mark.parametrize("clip", ["train.clip=null", "train.clip=0.5", "train.clip_layers=0.5"])
def test_reduced_precision_is_close_to_fp32_and_keeps_float32_weights(tmp_path, precision, clip):
    (exact, _), (model, local) = (trained(tmp_path, clip, f"train.precision={name}") for name in ("fp32", precision))
    assert model.weight.dtype == torch.float32
    torch.testing.assert_close(model.weight, exact.weight, rtol=0.05, atol=0.03)
    assert torch.equal(model.weight, exact.weight) == (precision == "tf32"), "only GPUs have TF32"
    assert local.state.figures()["loss"] > 0


def test_auto_precision_preserves_torch_tf32_settings(monkeypatch):
    """Overriding the user's TF32 settings could make training slower than in plain PyTorch."""
    before = torch.get_float32_matmul_precision()
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    torch.set_float32_matmul_precision("medium")
    try:
        Precision("auto", torch.device("cuda"))
        assert (torch.get_float32_matmul_precision(), torch.backends.cudnn.allow_tf32) == ("medium", False)
    finally:
        torch.set_float32_matmul_precision(before)


@pytest.mark.parametrize("optimizer", ["{name: sgd}", "{name: sgd, momentum: 0.9}", "{name: adam}"])
def test_gradient_overflow_skips_step_and_halves_loss_scale(tmp_path, optimizer):
    ends = []
    for overflows in (False, True):
        torch.manual_seed(1)
        model, batches = nn.Linear(6, 3), task()
        local = trainer(tmp_path, model, batches, "train.precision=fp16", f"optimizer={optimizer}")
        before, scale = model.weight.detach().clone(), local.state.state_dict()["scaler"]["scale"]
        if overflows:
            inputs, batches.inputs = batches.inputs, 1e4 * batches.inputs
            local.step_at(0)
            assert torch.equal(model.weight, before)
            assert local.state.state_dict()["scaler"]["scale"] == scale / 2
            batches.inputs = inputs
        for _ in range(3):
            local.step_at(0)
        assert not torch.equal(model.weight, before)
        ends.append(model.weight.detach())
    torch.testing.assert_close(*ends, rtol=1e-3, atol=1e-4)  # skipped steps have no effect


def test_loss_scale_is_restored_from_checkpoint_unless_precision_changes(tmp_path):
    _, local = trained(tmp_path, "train.precision=fp16", steps=1)
    state = local.state.state_dict()
    state["scaler"]["scale"] = 8.0
    _, again = trained(tmp_path, "train.precision=fp16", steps=1)
    again.state.load_state_dict(state)
    assert again.state.state_dict()["scaler"]["scale"] == 8.0
    _, other = trained(tmp_path, steps=1)
    other.state.load_state_dict(state)
    assert other.state.state_dict()["scaler"] == {}
    del state["scaler"], state["device_generator"]  # as in a checkpoint of an older release
    again.state.load_state_dict(state)


def test_rng_state_is_restored_only_from_same_workers_checkpoint(tmp_path):
    _, local = trained(tmp_path, steps=1)
    state = local.state.state_dict()
    torch.manual_seed(5)
    mine = torch.get_rng_state()
    local.state.load_state_dict(state, own=False)
    assert torch.equal(torch.get_rng_state(), mine)
    local.state.load_state_dict(state)
    assert torch.equal(torch.get_rng_state(), state["generator"])


def test_rng_state_is_restored_on_non_cuda_accelerators(monkeypatch):
    states = {}
    monkeypatch.setattr(
        torch,
        "get_device_module",
        lambda device: SimpleNamespace(
            get_rng_state=lambda place: states[place],
            set_rng_state=lambda state, place: states.__setitem__(place, state),
        ),
    )
    first, second = torch.device("xpu:0"), torch.device("xpu:1")
    states[first] = torch.tensor([1, 2], dtype=torch.uint8)
    saved = rng_state.get_rng_states(first)
    rng_state.set_rng_states(saved, second)
    assert torch.equal(states[second], states[first])
    rng_state.set_rng_states(saved, torch.device("mps"))  # another device type, so its generator is left unchanged
    rng_state.set_rng_states({**saved, "device_generator": None}, torch.device("cpu"))
    assert set(states) == {first, second}


def test_non_tensor_model_output_is_rejected_in_training(tmp_path):
    class Auxiliary(nn.Linear):
        def forward(self, x):
            return (super().forward(x), x) if self.training else super().forward(x)

    local = trainer(tmp_path, Auxiliary(6, 3), task())
    with pytest.raises(ValueError, match=r"got a tuple from the model, expected logits \[32, classes\]"):
        local.step_at(0)


@pytest.mark.slow
def test_compiled_training_matches_eager(tmp_path, monkeypatch):
    monkeypatch.setattr(
        torch, "compile", partial(torch.compile, backend="aot_eager")
    )  # avoids 20 seconds of C++ compilation
    (plain, _), (compiled, local) = trained(tmp_path), trained(tmp_path, "train.compile=true")
    torch.testing.assert_close(compiled.weight, plain.weight, rtol=1e-4, atol=1e-5)
    assert type(local.model).__name__ == "OptimizedModule"


def test_compile_threads_are_divided_among_workers(tmp_path, monkeypatch):
    from torch._inductor import config

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    run = run_of(tmp_path, "run.device=cpu", "train.compile=true")
    for workers, processes in ((1, 8), (4, 2), (16, 1)):
        with config.patch(compile_threads=32):
            choose_device(run, SimpleNamespace(local_rank=0, local_ranks=range(workers), shard=None))
            assert config.compile_threads == processes


def test_reduce_overhead_mode_is_passed_to_torch_compile(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(torch, "compile", lambda model, mode: asked.append(mode) or model)
    for how in ("true", "reduce-overhead", "false"):
        trained(tmp_path, f"train.compile={how}", steps=1)
    assert asked == [None, "reduce-overhead"]


def test_cuda_graphs_reject_gradient_accumulation(tmp_path):
    with pytest.raises(
        ValueError, match=r"compile=reduce-overhead cannot be used with grad_accum_steps=2, .*grad_accum_steps=1"
    ):
        trained(tmp_path, "train.compile=reduce-overhead", "train.grad_accum_steps=2", steps=1)


def test_channels_last_survives_parameter_flattening_and_changes_fingerprint(tmp_path):
    def convolutional():
        torch.manual_seed(2)
        return nn.Sequential(nn.Conv2d(3, 4, 3, padding=1), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(4 * 64, 3))

    plain, last = convolutional(), to_channels_last(convolutional())
    flats = FlatParameters(plain), FlatParameters(last)
    assert last[0].weight.is_contiguous(memory_format=torch.channels_last)
    assert flats[0].fingerprint != flats[1].fingerprint
    batches = Same(torch.randn(16, 3, 8, 8), torch.randint(0, 3, (16,)))
    seen = []
    last[0].register_forward_pre_hook(
        lambda module, inputs: seen.append(inputs[0].is_contiguous(memory_format=torch.channels_last))
    )
    ones = trainer(tmp_path, plain, batches), trainer(tmp_path, last, batches, "train.channels_last=true")
    for step in range(5):
        for one in ones:
            one.step_at(step)
    assert all(seen)
    for name, tensor in plain.state_dict().items():
        torch.testing.assert_close(last.state_dict()[name], tensor, rtol=1e-3, atol=1e-4)


def test_profiler_trace_labels_phases_of_requested_steps(tmp_path):
    profile = StepProfiler(ProfileOptions(start=3, steps=2), tmp_path / "profile" / "trace.json")
    local = trainer(tmp_path, nn.Linear(6, 3), task(), "train.grad_accum_steps=2")
    local.state.profile = profile
    for step in range(8):
        local.step_at(step)
        with profile.range("exchange"):
            pass
    events = json.loads((tmp_path / "profile" / "trace.json").read_text())["traceEvents"]
    names = [event["name"] for event in events if event.get("cat") == "user_annotation"]
    parts = ("data", "forward", "backward", "optimizer", "exchange")
    assert {part: names.count(part) for part in parts} == {
        "data": 2, "forward": 4, "backward": 4, "optimizer": 2, "exchange": 2
    }  # fmt: skip


def test_profiler_trace_is_written_if_run_ends_during_profiling(tmp_path):
    profile = StepProfiler(ProfileOptions(start=0, steps=100), tmp_path / "trace.json")
    profile.begin()
    with profile.range("data"):
        torch.ones(3).sum()
    profile.end()
    profile.end()
    assert "data" in (tmp_path / "trace.json").read_text()


def test_profiler_is_disabled_by_default():
    profile = StepProfiler()
    profile.begin()
    with profile.range("data") as nothing:
        assert nothing is None
    profile.end()


def test_each_worker_writes_profiler_trace_including_exchange(tmp_path):
    source = tmp_path / "run.yaml"
    source.write_text(RUN)
    overrides = ("train.profile={start: 5, steps: 4}", "train.precision=bf16", "train.channels_last=true")
    train(source, tmp_path / "run", 2, *overrides, "train.stop=each")  # or a slow worker takes fewer steps
    for worker in (0, 1):
        text = (tmp_path / "run" / "profile" / f"worker-{worker}.pt.trace.json").read_text()
        names = [event["name"] for event in json.loads(text)["traceEvents"]]
        assert names.count("exchange") == 4
        assert "lerp_" in text or "aten::copy_" in text


def test_zero_workers_per_device_is_rejected(tmp_path):
    with pytest.raises(ValueError, match="workers_per_device: got 0"):
        run_of(tmp_path, "run.workers_per_device=0")


def test_cpu_workers_clear_cuda_visible_devices(tmp_path, monkeypatch):
    """Adam queries the current GPU in every step, which would allocate GPU memory for a CPU worker."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    job = Job(0, 1, 0, ShmDirectory(tmp_path, 1, 1), supervised=True)
    assert choose_device(run_of(tmp_path, "run.device=cpu"), job) == torch.device("cpu")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""


@pytest.mark.parametrize("wanted", [False, True])
def test_cudnn_benchmark_option_sets_torch_backend_flag(tmp_path, monkeypatch, wanted):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    job = Job(0, 1, 0, ShmDirectory(tmp_path, 1, 1), supervised=True)
    choose_device(run_of(tmp_path, "run.device=cpu", f"train.cudnn_benchmark={wanted}"), job)
    assert torch.backends.cudnn.benchmark == wanted
