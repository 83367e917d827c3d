"""Every method changes the weights as much as theory predicts, reaches a consensus, and logs accurate metrics."""

import inspect
import json
import re
import runpy
from pathlib import Path

import numpy as np
import pytest
from probe import CONSTANTS, DIRECTION, LR, MOVING_STEPS, STEPS, read_records, start_of
from probed_methods import EXAMPLES, VARIANTS
from safetensors.numpy import load_file
from support.commands import main

import gosgd
from gosgd.gossip.compression.loading import COMPRESSORS

IN_CI = [
    *(f"{name}-2-equal" for name in ("ad_psgd", "pairs", "gosgd_adopting", "fully_sync", "streamed_persyn", "easgd")),
    *(f"{name}-2-unequal" for name in ("balanced_sync", "push_sum", "downpour", "async_diloco", "diloco")),
    *(f"{name}-3-unequal" for name in ("gosgd_auto", "compress_modulo")),
]
RATE_WINDOW = 50
"""The logged rho is a mean over this many steps."""


class ProbedJob:
    """Trains the model of probe.py in the working directory."""

    def __init__(self, variant, workers, timing):
        self.variant, self.workers, self.method = variant, workers, variant.exchange["method"]
        self.has_own_weights = own = self.method not in ("fully_sync", "balanced_sync")
        unequal = {"step_time": [1 + 0.3 * (rank % 3) for rank in range(workers)], "jitter": 0.3}
        config = {
            "name": "probe",
            "data": {"name": "probe:data", "batch_size": 4, "classes": 2},
            "model": {"name": "probe:Probe", "apart": own, "personal": own, "adopted": variant.adopts},
            "task": {"name": "probe:Readout"},
            "optimizer": {"name": "torch.optim:SGD", "lr": LR, "schedule": {"name": "probe:schedule"}},
            "exchange": variant.exchange | ({"local": ["personal"]} if own else {}),
            "simulate": {"step_time": 1, "latency": "1ms"} | (unequal if timing == "unequal" else {}),
            "train": {"steps": STEPS},
            "run": {"workers": workers, "log_every": 20, "eval_every": 45, "eval_local": True, "tensorboard": False},
        }
        config["run"]["allow"] = ["loaded_weights"]  # the probe moves the workers apart on purpose
        Path("job.yaml").write_text(json.dumps(config))
        assert main(["train", "job.yaml", "run.dir=run", "run.restarts=0"]) == 0
        self.records = [read_records(rank) for rank in range(workers)]
        self.final = load_file("run/final/model.safetensors")
        self.lines = gosgd.open_run("run").worker_metrics
        self.starts = np.stack([start_of(rank).numpy() * own for rank in range(workers)])
        resting = [[one for one in records if one.job_step < MOVING_STEPS.start] for records in self.records]
        self.rested = np.stack([records[-1].weight for records in resting])

    def logged(self):
        """Yield each metrics record with its worker's probe records up to that step, except after the last step."""
        for rank, records in enumerate(self.records):
            yield from ((line, records[: line["step"] + 1]) for line in self.lines[rank] if line["step"] < len(records))


def rms(values):
    return float(np.sqrt(np.mean(np.square(values))))


def check_consensus(job):
    variant, mean = job.variant, job.rested.mean(0)
    if job.method != "none":
        assert rms(job.rested - mean) < variant.spread
    if variant.limit is None:
        assert rms(mean - mean.clip(job.starts.min(0), job.starts.max(0))) <= variant.noise
    else:
        expected = variant.limit(job.workers) * job.starts.mean(0)
        assert rms(mean - expected) <= variant.tolerance * rms(expected)


def check_movement(job):
    variant = job.variant
    steps = sum(record.job_step in MOVING_STEPS for records in job.records for record in records)
    mean_update = LR * steps / job.workers * DIRECTION.numpy()
    gains = [(job.final["weight"] - job.rested.mean(0)) / mean_update]
    if variant.adopts:
        gains.append(job.final["adopted"] / mean_update)
    for gain in gains:
        if variant.gain is None:  # stale weights slow these rules down, but equally in all coordinates
            assert 0.4 < gain.mean() < 1.2 and gain.std() < variant.tolerance
        else:
            error = gain / variant.gain(job.workers) - 1
            assert abs(error.mean()) < variant.tolerance
            assert rms(error) < np.hypot(variant.tolerance, variant.scatter)


def check_personal_layers(job):
    for records in job.records:
        assert records[-1].personal == pytest.approx(LR * (len(records) - 1) * job.has_own_weights, rel=1e-4)


def check_constant_buffers(job):
    values = np.stack([*(record.constants for records in job.records for record in records), job.final["constants"]])
    np.testing.assert_allclose(values, CONSTANTS.expand(values.shape), rtol=1e-5)


def check_evaluated_steps(job):
    evaluations = [(line, records[-1]) for line, records in job.logged() if "test_weight" in line]
    assert len(evaluations) >= 3 * job.workers
    for line, record in evaluations:
        assert line["test_personal"] == pytest.approx(record.personal, abs=1e-5)
        if "requests" not in line["exchange"]:  # with a server, an evaluation may precede the reply for that step
            assert line["test_weight"] == pytest.approx(record.weight[0], abs=1e-5)


def check_rates(job):
    options = job.variant.exchange
    for line, records in job.logged():
        stats, step, messages = line["exchange"], line["step"], records[-1].messages
        if job.method == "async_diloco":
            assert stats["sent"] / (job.workers - 1) == pytest.approx(step / stats["period"], abs=1)
        elif job.method == "p2p":
            assert stats["sent"] == messages.total()
        elif job.method == "gosgd" and not job.variant.adopts:
            assert stats["sent"] == messages[0]
        if options.get("rho") == "auto" and step >= RATE_WINDOW:
            assert stats["rho"] == pytest.approx((messages - records[-1 - RATE_WINDOW].messages).total() / RATE_WINDOW)
        for key in stats.keys() & {"synchronisations", "exchanges", "moves", "pushes", "fetches"}:
            assert stats[key] == pytest.approx(step / options.get("tau", options.get("n_push", 1)), abs=1)


CHECKS = [
    check_consensus,
    check_movement,
    check_personal_layers,
    check_constant_buffers,
    check_evaluated_steps,
    check_rates,
]


@pytest.mark.slow
@pytest.mark.parametrize("timing", ["equal", "unequal"])
@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("name", VARIANTS)
@pytest.mark.in_ci(*IN_CI)
def test_invariants(documented_rules, subtests, name, workers, timing):
    job = ProbedJob(VARIANTS[name], workers, timing)
    for check in CHECKS:
        with subtests.test(check.__name__):
            check(job)


def test_no_method_rule_or_compressor_is_left_out():
    exported = [getattr(gosgd, name) for name in gosgd.__all__]
    examples = [value for path in EXAMPLES for value in runpy.run_path(str(path)).values()]
    rules = {one.__name__ for one in exported + examples if inspect.isclass(one) and issubclass(one, gosgd.UpdateRule)}
    probed = set(re.findall(r"\w+", str([variant.exchange for variant in VARIANTS.values()])))
    used_by_rules = {"int4", "sign", "topk"}  # covered indirectly by 4-bit DiLoCo and CHOCO
    assert {*gosgd.METHODS.names(), *rules, *COMPRESSORS} - probed - used_by_rules == {"UpdateRule", "PeerRule"}
