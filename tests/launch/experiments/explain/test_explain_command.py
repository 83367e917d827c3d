"""`gosgd explain`: matrix, spectral gap, costs and expected error without starting a job."""

import json
import re

import numpy as np
import pytest
import torch

from gosgd.configs import load
from gosgd.gossip.analysis import expected_error
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.explain import advice
from gosgd.launch.jobs import memory_check
from gosgd.launch.jobs.load_config import build_flat_parameters, read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.trainers import data
from gosgd.trainers.config import RunConfig
from gosgd.utils import usable_memory


def explained(capsys, *arguments):
    assert main(["explain", "small.yaml", *arguments, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.fixture
def roughly(monkeypatch):
    """Simulate each alternative twice instead of 32 times, for tests that do not check the estimates."""
    monkeypatch.setattr(expected_error, "_SIMULATED_REPEATS", 2)


@pytest.mark.slow
def test_gossip_is_explained(job, capsys):
    figures = explained(capsys, "--workers", "4", "exchange={method: gosgd, rho: 0.1}")
    matrix = np.array(figures["exchange"])
    np.testing.assert_allclose(matrix[2], [0, 1 / 3, 2 / 3, 0, 0])
    assert figures["this"]["exchange"] == "method: gosgd", "options with their defaults are omitted"
    assert figures["this"]["messages"] == 0.1
    assert figures["this"]["bytes"] == pytest.approx(0.1 * figures["vector_bytes"])
    rounded = explained(capsys, "--workers", "4", "exchange={method: gosgd, compress: bfloat16}")
    assert rounded["this"]["bytes"] == pytest.approx(0.05 * figures["vector_bytes"])
    adaptive, uniform = (
        next(one for one in figures["others"] if peers in one["exchange"]) for peers in ("adaptive", "uniform")
    )
    assert uniform["error"] == pytest.approx(43.5, rel=0.15)
    assert adaptive["messages"] == 0.1
    assert max(adaptive["error"], figures["this"]["error"]) < 0.7 * uniform["error"]
    assert not list(job.glob("runs*")), "nothing was written"


ADAPTER = """
import torch
from torch import nn

class Odd(torch.optim.SGD):
    def step(self):
        self.param_groups[0]["params"][0].numpy()

def net():
    base = nn.Linear(64, 500).requires_grad_(False)
    return nn.Sequential(nn.Flatten(), base, nn.Linear(500, 10))
"""


@pytest.mark.slow
def test_frozen_weights_need_memory_although_they_are_not_exchanged(job, capsys, roughly):
    (job / "adapter.py").write_text(ADAPTER)
    memory = explained(capsys, "model={name: 'adapter:net'}")["memory"]
    assert memory["frozen weights"] == 4 * 65 * 500 and memory["weights"] < 4 * 12 * 500
    memory = explained(capsys, "optimizer={name: 'adapter:Odd', lr: 0.1}")["memory"]
    assert memory["optimizer"] == 2 * memory["gradients"], "an optimizer that needs real tensors is estimated"


@pytest.mark.slow
def test_memory_is_listed_by_component_and_a_job_that_does_not_fit_is_refused(job, capsys, monkeypatch, roughly):
    memory = explained(capsys, "optimizer={name: adam, lr: 0.001}")["memory"]
    weights, trained = memory["weights"], memory["gradients"]
    assert 0.9 * weights < trained <= weights
    assert 2 * trained <= memory["optimizer"] < 2.1 * trained
    assert (memory["exchange"], memory["evaluation"]) == (4 * weights, 2 * weights)
    blocks = explained(capsys, "exchange={method: gosgd, blocks: 8}", "run.eval_every=0")["memory"]
    assert (blocks["exchange"], blocks["evaluation"]) == (weights / 2, weights * 9 / 8), "reserved in every gossip job"
    # The last term covers the overhead of 1.5 worker processes.
    available = sum(memory.values()) + 2 * weights + memory_check.LAUNCHER_BYTES + 60 * 10**6
    monkeypatch.setattr("gosgd.launch.jobs.memory_check.available_memory", lambda: available)
    arguments = ["train", "small.yaml", "optimizer={name: adam, lr: 0.001}", "--dry-run", "--workers"]
    assert main([*arguments, "1"]) == 0
    assert main([*arguments, "2"]) == 2
    assert "expected at most 1 workers on this host; set --workers 1" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("exchange", "gap", "error"),
    [
        ("{method: persyn, tau: 10}", 1.0, 3 * 4.5),
        ("{method: fully_sync}", 1.0, 0.0),
        ("{method: none}", 0.0, None),
        ("{method: easgd, alpha: 0.1, tau: 1}", 0.1, None),
        ("{method: downpour, n_fetch: 2, n_push: 2}", None, None),
        ("{method: easgd, mode: async, tau: 2}", None, None),
    ],
)
@pytest.mark.slow
def test_every_method_is_explained(job, capsys, roughly, exchange, gap, error):
    assert explained(capsys, "--workers", "1", f"exchange={exchange}")["others"] == []
    figures = explained(capsys, "--workers", "4", f"exchange={exchange}")
    assert np.allclose(np.array(figures["exchange"]).sum(1), 1)
    if gap is not None:
        assert figures["spectral_gap"] == pytest.approx(gap, abs=1e-9)
    if error is not None:
        assert figures["this"]["error"] == pytest.approx(error)
    assert figures["this"]["grows"] == (exchange == "{method: none}")


@pytest.mark.slow
def test_the_text_output_shows_the_matrix_and_abbreviates_a_large_one(job, capsys, roughly):
    assert main(["explain", "small.yaml", "--workers", "12"]) == 0
    text = capsys.readouterr().out
    assert "K of a message from worker 1 to worker 2 at equal masses, a = 1/3" in text
    assert "w12" in text
    assert "..." in text, "a large matrix shows its corners"
    assert "(simulated)" in text


@pytest.mark.slow
def test_custom_topology_is_explained_and_invalid_one_rejected(job, capsys, roughly):
    (job / "own_matrices.py").write_text(
        "import numpy as np\n\n\ndef good(step, workers):\n    return np.full((workers, workers), 1 / workers)\n\n\n"
        "def leaky(step, workers):\n    return 0.9 * np.eye(workers)\n"
    )
    good = explained(capsys, "exchange={method: matrix, schedule: 'own_matrices:good'}")
    assert good["spectral_gap_step"] == pytest.approx(1.0)
    for command in ("explain", "train"):
        assert main([command, "small.yaml", "exchange={method: matrix, schedule: 'own_matrices:leaky'}"]) == 2
        said = capsys.readouterr().err
        assert said.startswith(
            "gosgd: override \"exchange={method: matrix, schedule: 'own_matrices:leaky'}\": exchange:"
            " own_matrices:leaky, step 0: got a sum of 0.9 in row 1"
        )
        assert said.count("\n") <= 2


@pytest.mark.parametrize("recipe", ["digits", "gpt"])
def test_a_plan_without_memory_for_the_weights_has_the_right_sizes(recipe, monkeypatch):
    run = load(recipe, [], RunConfig).config
    samples = data.build(run.data)
    planned, _ = build_flat_parameters(run, samples)
    monkeypatch.setattr("gosgd.launch.jobs.load_config.needs_forward_check", lambda run: True)
    real, _ = build_flat_parameters(run, samples)
    assert planned.vector.is_meta and not real.vector.is_meta
    assert (planned.dimension, planned.parameter_size) == (real.dimension, real.parameter_size)


def test_copies_of_gpu_workers_have_to_fit_into_the_memory_of_the_host(monkeypatch):
    monkeypatch.setattr(memory_check, "available_memory", lambda: 1000)
    components = {"weights": 100, "gradients": 10_000, "evaluation": 100, "process": 300, "checkpoint": 10_000}
    memory_check.check_memory(components, 2, on_gpu=True)
    with pytest.raises(ValueError, match=r"got 3 workers .* on a host .*, expected at most 2 workers"):
        memory_check.check_memory(components, 3, on_gpu=True)
    with pytest.raises(ValueError, match=r"expected at most 1 workers .*, or run\.eval_every=0: .* of the other hosts"):
        memory_check.check_memory(components, 2, on_gpu=True, elsewhere=1)


def test_memory_check_counts_joining_workers_as_local(job, monkeypatch):
    monkeypatch.setattr(memory_check, "available_memory", lambda: 1000)
    with pytest.raises(
        ValueError, match=r"got 4 workers that need .*, which is too little for even one worker; use a smaller model$"
    ):
        make_plan(load("small.yaml", [], RunConfig), "never", local_world_size=4)


def test_messages_in_gpu_memory_need_no_shared_memory_in_a_job_of_torchrun(job, monkeypatch):
    """`gosgd train` still budgets shared memory for these messages, because it can choose a larger directory."""
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 1)
    directory = ShmDirectory.create(2, 2)

    def needed(memory: str, made: ShmDirectory | None) -> int:
        return make_plan(load("small.yaml", [f"exchange.memory={memory}"], RunConfig), "never", job=made).shared_memory

    auto, device, host = (needed(memory, directory) for memory in ("auto", "device", "host"))
    directory.remove()
    assert auto == device < host == needed("auto", None)


def test_the_central_variable_of_synchronous_easgd_has_to_fit_into_the_gpus(job, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    monkeypatch.setattr(memory_check, "_largest_gpu_bytes", lambda: 7 * 1216 * 4 // 2)  # 3.5 times the model size
    make_plan(load("small.yaml", ["exchange={method: persyn, tau: 5}"], RunConfig), "never")
    with pytest.raises(ValueError, match=r"got 2 workers that need .* of GPU memory each"):
        make_plan(load("small.yaml", ["exchange={method: easgd, tau: 5}"], RunConfig), "never")


@pytest.mark.parametrize(
    ("groups", "file"),
    [
        ("0::/jobs/7", "jobs/memory.max"),
        ("3:cpu:/x\n7:memory:/jobs/7", "memory/jobs/7/memory.limit_in_bytes"),
        ("0::/../other", "memory.max"),
    ],
)
def test_the_memory_limit_of_a_container_a_slurm_job_or_a_service_is_found(tmp_path, monkeypatch, groups, file):
    (tmp_path / "cgroup").write_text(groups + "\n")
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).write_text("1000000\n")
    monkeypatch.setattr(usable_memory, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(usable_memory, "_PROC_CGROUP_FILE", tmp_path / "cgroup")
    assert usable_memory.available_memory() == 1_000_000


def test_memory_check_assumes_separate_gpus_with_virtual_local_ranks(job, monkeypatch):
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 1)
    monkeypatch.setattr(memory_check, "_largest_gpu_bytes", lambda: 15_000)  # memory for 1.5 workers
    with pytest.raises(ValueError, match=r"they do not fit on .*, so use --workers 1"):
        make_plan(load("small.yaml", [], RunConfig), "never")
    variables = {"TORCHELASTIC_RUN_ID": "a", "LOCAL_WORLD_SIZE": "2", "LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "0"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    make_plan(load("small.yaml", [], RunConfig), "never")


@pytest.mark.parametrize(
    ("copies", "words", "choices"),
    [
        (1.6, "--workers 4 --hosts 2", ["fully_sync", "balanced_sync", "gosgd"]),
        (0.01, "--workers 2 --hosts 1", ["fully_sync", "balanced_sync", "gosgd"]),
        (1.4, "--workers 2", ["async_diloco", "modulo", "powersgd"]),
        (1.25, "--workers 4 --hosts 2", ["async_diloco", "modulo", "powersgd", "train.replicate"]),
        (0.25, "--workers 17 optimizer.name=adamw", ["modulo", "powersgd", "orthogonalize"]),
        (0.25, "--workers 17 optimizer.name=adamw train.init_from=weights.pt", ["modulo", "powersgd"]),
        (
            0.25,
            "--workers 17 optimizer.name=adamw simulate.step_time=1 simulate.jitter=0.7",
            ["modulo", "powersgd", "orthogonalize"],
        ),
        (0.125, "--workers 8", ["async_diloco", "tau: 2, blocks: 2, overlap_steps: 1, compress: int4", "modulo"]),
        (
            0.03,
            "--workers 8 optimizer.name=muon",
            ["tau: 2, blocks: 2, overlap_steps: 1, compress: sign", "modulo", "async_diloco"],
        ),
        (0.01, "--workers 16 optimizer.name=adamw", ["sign", "modulo", "async_diloco", "orthogonalize"]),
        (0.003, "--workers 8", ["async_diloco", "modulo"]),
        (0.01, "--workers 17", ["modulo"]),
        (0.01, "--workers 2 train.replicate=2", ["async_diloco", "sign", "modulo", "train.replicate"]),
    ],
)
@pytest.mark.slow
def test_the_advice_follows_the_link_and_the_hosts(copies, words, choices, job, capsys, roughly):
    weights = explained(capsys, "exchange={method: none}", "--workers", "1")["vector_bytes"]
    link = ["--bandwidth", f"{8 * copies * weights / 0.5 / 1e3:.5f}kbit/s", "--step-time", "0.5s"]
    found = explained(capsys, "exchange={method: none}", *words.split(), *link)["link"]
    assert found["copies_per_step"] == pytest.approx(copies, rel=1e-3)
    assert all(choice in rule["choice"] for choice, rule in zip(choices, found["advice"], strict=True))


def test_the_advice_is_printed_with_its_assumptions(job, capsys, roughly):
    assert main(["explain", "small.yaml", "--workers", "2", "--bandwidth", "0.1kB/s"]) == 0
    text = capsys.readouterr().out
    assert "100 B/s can transfer" in text and "nodes: 2, GPUs per node: 1" in text
    assert "a step is assumed to compute for 1 s; set --step-time" in text


@pytest.mark.parametrize("rule", advice.RULES, ids=lambda rule: rule.situation)
def test_the_advised_settings_are_valid(rule, job):
    settings = re.findall(r"`([\w.]+): (.+?)`", rule.choice)
    assert settings
    for key, value in settings:
        assert main(["validate", "small.yaml", f"{key}={value.replace('N', '2')}"]) == 0


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--bandwidth 100", "got '100', expected a bandwidth above 0 such as 100Mbit/s"),
        ("--bandwidth 0Mbit/s", "expected a bandwidth above 0"),
        ("--step-time 1s", "without --bandwidth"),
        ("--bandwidth 1Gbit/s --step-time 0", "got --step-time 0"),
        ("--bandwidth 1Gbit/s --workers 2 --hosts 3", "got --hosts 3, expected 1 to 2"),
    ],
)
def test_invalid_bandwidth_options_are_rejected(words, why, job, capsys):
    assert main(["explain", "small.yaml", *words.split()]) == 2
    assert why in capsys.readouterr().err


def test_balanced_sync_matrix_is_weighted_by_batch_share(job, capsys, roughly):
    given = ["exchange={method: balanced_sync, split: [5, 2, 1]}", "model.hidden=[4096]", "run.workers=3"]
    figures = explained(capsys, *given)
    assert figures["exchange"] == [[0, 5 / 8, 2 / 8, 1 / 8]] * 4
    assert (figures["memory"]["exchange"], figures["memory"]["evaluation"]) == (figures["vector_bytes"], 0)
    assert make_plan(read_run_config("small.yaml", given), "never").shared_memory < figures["vector_bytes"] / 10
