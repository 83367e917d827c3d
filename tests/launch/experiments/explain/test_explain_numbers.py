"""Every number in `gosgd explain --json` matches a value that is derived here independently of gosgd."""

import json

import numpy as np
import pytest

from gosgd.gossip.analysis import expected_error
from gosgd.launch.cli.main import main

M, TAU, DELAY = 4, 4, 1
RING = (np.eye(M) + np.roll(np.eye(M), 1, 0) + np.roll(np.eye(M), -1, 0)) / 3
GRADIENTS = 4 * (64 * 16 + 16 + 16 * 10 + 10)
WEIGHTS = GRADIENTS + 4 * 6  # the last bias is padded to 64 bytes
JOB = [
    f"exchange={{method: matrix, schedule: ring, tau: {TAU}, blocks: 2, overlap_steps: {DELAY}}}",
    "model={name: mlp, hidden: [16]}",
    "optimizer={name: sgd, lr: 0.1, momentum: 0.9}",
    "run={workers: 4, eval_every: 5, checkpoint_every: 5}",
    "simulate={step_time: 1, model_size: 1MB, latency: 10ms, workers_per_node: 2}",
]


@pytest.fixture
def explain(job, capsys, monkeypatch):
    monkeypatch.setattr(expected_error, "_MAX_SIMULATED_EVENTS", 0)  # tests/gossip/analysis checks simulated errors

    def run(*arguments):
        assert main(["explain", "small.yaml", *JOB, *arguments, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def numbers(value, path=""):
    if isinstance(value, dict):
        return {key: number for name, one in value.items() for key, number in numbers(one, f"{path}/{name}").items()}
    return {path: value} if type(value) in (int, float) else {}


def ring_error(tau):
    """Return the mean consensus error of a ring of four workers.

    Its three non-consensus eigenmodes have eigenvalues of 1/3 or -1/3, so each has variance tau / 8 after an exchange.
    """
    return 3 * (tau / 8 + (tau - 1) / 2 + DELAY)


def test_all_numbers_of_a_streamed_ring(explain):
    found = explain("--bandwidth", "40 Mb/s", "--step-time", "100ms")
    ring_s = 2 * (0.1 + 0.2 + 0.01) / TAU  # two blocks, each taking longer to send than the step that it overlaps
    expected = {
        "workers": M,
        "processes": 1,
        "vector_bytes": WEIGHTS,
        "memory": {
            "weights": WEIGHTS,
            "gradients": GRADIENTS,
            "optimizer": GRADIENTS,
            "exchange": WEIGHTS + 3 * WEIGHTS / 2,
            "evaluation": 2 * WEIGHTS,
            "checkpoint": 3 * WEIGHTS + GRADIENTS,
        },
        "timed_bytes": 1e6,
        "spectral_gap": 2 / 3,
        "spectral_gap_step": 2 / 3 / TAU,
        "schedule": {
            "period": TAU,
            "exchanges": 1,
            "gap_per_exchange": 2 / 3,
            "gap_per_step": 1 - 3 ** (-1 / TAU),
            "most_peers": 2,
        },
        "this": {"messages": 2 / TAU, "bytes": 2 * WEIGHTS / TAU, "error": ring_error(TAU)},
        "cluster": {
            "nodes": 2,
            "gpus_per_node": 2,
            "model_bytes": 1e6,
            "compute_s": 0.1,
            "this": {"inter_node_bytes": 2e6 / TAU, "relative_bytes": 2 / TAU / 1.5, "step_s": ring_s},
            "ddp": {"inter_node_bytes": 1.5e6, "relative_bytes": 1, "step_s": 0.1 + 0.3 * GRADIENTS / WEIGHTS + 0.02},
        },
        "link": {
            "bytes_per_s": 5e6,
            "step_s": 0.1,
            "hosts": 2,
            "gpus": 2,
            "gpus_per_worker": 1,
            "copies_per_step": 0.5,
            "powersgd_rank": 4,  # 2 x (106 x rank + 26) bytes must fit into a quarter of the weights
        },
    }
    expected["cluster"]["this"] |= {"start_s": 0, "finish_s": 0.3, "evaluation_s": 0.3}
    expected["cluster"]["ddp"] |= {"start_s": 0.2, "finish_s": 0}
    layout = [
        ("run", "workers", 2),
        ("train", "replicate", 2),
        ("data", "batch_size", 64),
        ("simulate", "workers_per_node", 1),
    ]
    expected["link"]["layout"] = {section: {key: value} for section, key, value in layout}
    advice = [
        found["link"]["exchange"].replace(": ", "=", 1),
        *(f"{section}.{key}={value}" for section, key, value in layout),
    ]
    pasted = explain(*advice, "--bandwidth=40Mb/s", "--step-time=100ms")
    expected["cluster"]["recommended"] = pasted["cluster"]["this"]
    assert numbers(found) == pytest.approx(numbers(expected))
    np.testing.assert_allclose(np.array(found["exchange"])[1:, 1:], RING)
    for row, tau in zip(found["others"], (2 * TAU, TAU / 2), strict=False):
        assert [row["messages"], row["bytes"], row["error"]] == pytest.approx(
            [2 / tau, 2 * WEIGHTS / tau, ring_error(tau)]
        )


def test_finite_time_consensus_and_the_memory_of_replicas(explain):
    exchange = "exchange={method: matrix, schedule: one_peer_exponential}"
    found = explain(exchange, "train.replicate=2")
    assert found["schedule"]["exact_after"] == 2
    assert found["memory"]["further processes"] == WEIGHTS + 2 * GRADIENTS
    assert found["memory"]["exchange"] == 3 * WEIGHTS, "the receive buffers of a blocking exchange"


def test_the_computation_time_is_a_mean_over_steps(explain, job):
    (job / "uneven.py").write_text("def seconds(rank, step):\n    return 1 + step % 2\n")
    cluster = explain("simulate.step_time=uneven:seconds", "simulate.latency=0")["cluster"]
    assert cluster["compute_s"] == cluster["ddp"]["step_s"] == 1.5


def test_the_advice_refers_to_the_predicted_cluster(explain):
    found = explain("--hosts=3", "--bandwidth=1Gbit/s")
    assert found["link"]["hosts"] == found["cluster"]["nodes"] == 2


def test_copies_per_step_count_only_the_network_cards_in_use(explain):
    found = explain("simulate.links_per_node=8", "--bandwidth=8MB/s")
    assert found["link"]["copies_per_step"] == 2


def test_the_bytes_of_an_all_reduce_of_16_bit_weights_are_those_of_its_float32_sum(explain, job):
    (job / "narrow.py").write_text(
        "import torch\n\nclass Net(torch.nn.Linear):\n"
        "    def __init__(self):\n        super().__init__(64, 10, bias=False, dtype=torch.bfloat16)\n"
        "    def forward(self, x):\n        return super().forward(x.flatten(1).bfloat16()).float()\n"
    )
    found = explain("model={name: 'narrow:Net'}", "exchange={method: matrix, schedule: complete}")
    assert found["this"]["bytes"] == 1.5 * 4 * 640


@pytest.mark.parametrize("exchange", ["{method: gosgd, compress: int8}", "{method: async_diloco}"])
def test_buffers_are_not_quantized(explain, job, exchange):
    (job / "buffered.py").write_text(
        "import torch\n\nclass Net(torch.nn.Linear):\n"
        "    def __init__(self, size):\n        super().__init__(64, 10, bias=False)\n"
        "        self.register_buffer('table', torch.zeros(size))\n"
        "    def forward(self, x):\n        return super().forward(x.flatten(1))\n"
    )
    small, large = (
        explain(f"model={{name: 'buffered:Net', size: {size}}}", f"exchange={exchange}")["this"] for size in (64, 8256)
    )
    assert large["bytes"] - small["bytes"] == pytest.approx(small["messages"] * 4 * 8192)


@pytest.mark.parametrize(("override", "copies"), [("seed=0", 1), ("run.eval_every=0", 0), ("simulate=null", 0)])
def test_a_simulated_asynchronous_worker_keeps_its_weights_from_before_the_step(explain, override, copies):
    assert explain("exchange={method: gosgd}", override)["memory"].get("simulation", 0) == copies * WEIGHTS
