"""For every method, `gosgd explain` predicts the step time and bytes of the simulated job to within 15%."""

import json
from pathlib import Path

import numpy as np
import pytest
from support.run_files import lines
from support.simulated_jobs import train

from gosgd.gossip.analysis import expected_error
from gosgd.gossip.methods import METHODS
from gosgd.launch.cli.main import main

WORKERS, MODEL_BYTES = 3, 500e6
JOB = [
    "model.hidden=[8192]",  # large enough that the headers in sent_bytes do not matter
    "optimizer={name: sgd, lr: 0.01}",
    "train.stop=each",
    f"run={{workers: {WORKERS}, dir: run, log_every: 12, eval_every: 0, tensorboard: false}}",
    "simulate={step_time: 1, model_size: 500MB, latency: 10ms}",
]
DILOCO = "schedule: complete, tau: 4, rule: {name: 'gosgd:DiLoCo', bits: %s}"
CASES = {  # For each method and case: the options, the bandwidth in Mbit/s, and the steps needed for a stable average.
    "async_diloco": {"auto": ("", 30, 96), "fast": ("", 2000, 48), "fixed": ("period: 4, bits: 1", 200, 48)},
    "balanced_sync": {"plain": ("", 200, 36)},
    "diloco": {
        "streaming": ("tau: 4, blocks: 4, overlap_steps: 2, compress: int4, outer_momentum: 0", 50, 48),
        "plain": ("tau: 4, blocks: 2, outer_momentum: 0", 200, 36),
    },
    "downpour": {"plain": ("n_push: 4, n_fetch: 4", 2000, 48)},
    "easgd": {"sync": ("tau: 4", 200, 36), "async": ("tau: 4, mode: async", 2000, 48)},
    "fully_sync": {"plain": ("", 200, 36)},
    "gosgd": {
        "modulo": ("rho: auto, compress: modulo", 200, 72),
        "every_peer": ("rho: auto, compress: modulo", 100_000, 72),
        "auto": ("rho: auto, compress: int8", 200, 96),
        "fixed": ("rho: 0.25", 2000, 48),
        "saturated": ("rho: 1", 1000, 96),
    },
    "matrix": {
        "4_bits": (DILOCO % 4, 200, 36),
        "diloco": (DILOCO % "null", 200, 36),
        "compressed": ("schedule: ring, tau: 2, compress: modulo", 100, 36),
        "streamed": ("schedule: one_peer_exponential, tau: 4, blocks: 4, overlap_steps: 1", 500, 36),
    },
    "none": {"plain": ("", 200, 36)},
    "p2p": {"slow": ("", 5000, 192), "fast": ("", 100_000, 48), "rare": ("tau: 6", 5000, 96)},
    "persyn": {"plain": ("tau: 4", 200, 36), "compressed": ("tau: 4, compress: int2", 50, 36)},
}
EVERY_CASE = [  # the first case of each method runs in CI
    pytest.param(method, name, marks=[pytest.mark.nightly] if index else [])
    for method in METHODS.names()
    for index, name in enumerate(CASES.get(method, ["missing"]))
]


def measured_per_step(key):
    """Return the mean per-step increase of the metric `key`, ignoring the first third and the last step of the job."""
    slopes = []
    for rank in range(WORKERS):
        values = {line["step"]: line[key] for line in lines(Path(f"run/workers/{rank}/metrics.jsonl"))}
        first, *_, last = [step for step in values if max(values) / 3 <= step < max(values)]
        slopes.append((values[last] - values[first]) / (last - first))
    return np.mean(slopes)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "case"), EVERY_CASE)
@pytest.mark.in_ci(
    "async_diloco-auto",
    "balanced_sync-plain",
    "diloco-streaming",
    "downpour-plain",
    "easgd-sync",
    "fully_sync-plain",
    "gosgd-modulo",
    "matrix-4_bits",
    "p2p-slow",
    "persyn-plain",
)
def test_the_prediction_matches_the_simulation(method, case, tmp_path, monkeypatch, capsys):
    assert method in CASES, "a new method needs a cost model in cluster_prediction.py, and a case here"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(expected_error, "_MAX_SIMULATED_EVENTS", 0)  # the consensus error is not compared
    options, mbit, steps = CASES[method][case]
    overrides = [*JOB, f"exchange={{method: {method}, {options}}}", f"simulate.bandwidth={mbit}Mbit/s"]
    train("run", *overrides, f"train.steps={steps}")
    capsys.readouterr()
    assert main(["explain", "job.yaml", *overrides, "--json"]) == 0
    explained = json.loads(capsys.readouterr().out)
    node_bytes = measured_per_step("total_sent_bytes") * MODEL_BYTES / explained["vector_bytes"]
    # Workers count both directions, but the server's node sends only half of those bytes.
    if method == "downpour" or "mode: async" in options:
        node_bytes *= WORKERS / 2
    predicted = [explained["cluster"]["this"][key] for key in ("step_s", "inter_node_bytes")]
    simulated = [measured_per_step("simulated_seconds"), node_bytes]
    print(f"{method}-{case}: predicted {predicted}, simulated {np.array(simulated).tolist()}")
    assert not explained["cluster"]["this"]["bytes_are_upper_bound"]
    assert predicted == pytest.approx(simulated, rel=0.15)
