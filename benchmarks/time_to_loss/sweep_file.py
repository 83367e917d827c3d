"""Applies the benchmark's options to the sweep language_model.yaml."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from benchmarks.common import report
from gosgd.configs.inheritance import merge_settings
from gosgd.gossip.simulation.options import SimulateConfig

Settings = dict[str, Any]
STUDY = Path(__file__).with_name("language_model.yaml")
STUDY_SCENARIO = "slow_link"


class Scenario(NamedTuple):
    copies_per_step: float | None = None  # of the float32 weights, on each link; None for an unlimited network
    slowness: tuple[int, ...] = (1,)  # relative step times, repeated if there are more workers


SCENARIOS = {
    "equal": Scenario(),
    "unequal": Scenario(slowness=(1, 1, 2, 5)),
    "half_link": Scenario(0.5),
    "slow_link": Scenario(0.03),
    "slower_link": Scenario(0.01),
    "slowest_link": Scenario(0.003),
}
ENGINES = {
    "async_diloco": "async_diloco",
    "gosgd": "GoSGD",
    "streaming_diloco": "Streaming DiLoCo",
    "diloco": "DiLoCo",
    "ideal_diloco": "ideal DiLoCo",
    "persyn": "streamed PerSyn",
    "ddp": "DDP",
    "ddp_float32": "DDP",
    "balanced_sync": "balanced_sync",
    "one_worker": "one worker",
    "none": "no communication",
}
"""The variant that each name of --engines selects."""
_DILOCO = {
    "method": "matrix",
    "schedule": "complete",
    "rule": {"name": "gosgd:DiLoCo", "outer_lr": 0.8, "outer_momentum": 0.5, "bits": 4},
}
_OTHER_VARIANTS = {
    "DiLoCo": {"exchange": _DILOCO | {"tau": 25}},
    "ideal DiLoCo": {"exchange": _DILOCO | {"tau": 7}, "simulate": {"bandwidth": None, "latency": 0}},
    "streamed PerSyn": {"exchange": {"method": "persyn", "tau": 60, "blocks": 20, "overlap_steps": 3}},
    "balanced_sync": {"exchange": {"method": "balanced_sync"}},
}
"""Released values of --engines that are not part of the study."""
KEYS = {
    "text": "data.path",
    "layers": "model.layers",
    "width": "model.width",
    "context": "data.context",
    "batch": "data.batch_size",
    "warmup": "optimizer.schedule.warmup",
    "test_tokens": "data.test_tokens",
    "steps": "train.steps",
}
"""The configuration key that each option sets."""
_ADAMW_LR_FACTOR = 0.125
"""The study's learning rates are for Muon, which needs higher ones."""


def read_study(args: Namespace) -> Settings:
    """Return the sweep with the options that apply to all variants."""
    study: Settings = yaml.safe_load(STUDY.read_text())
    job = yaml.safe_load(STUDY.with_name(study["base"]).read_text())
    study["base"] = job.pop("extends")
    del job["exchange"]  # each variant has its own
    study |= job
    for option, key in KEYS.items():
        if (value := getattr(args, option)) is not None:
            for part in reversed(key.split(".")):
                value = {part: value}
            study = merge_settings(study, value)
    if args.seeds:
        study["sweep"]["seed"] = [int(seed) for seed in args.seeds.split(",")]
    if args.target:
        study["target"] = f"loss={args.target}"
    if args.step_ms:
        study["simulate"]["step_time"] = args.step_ms / 1000
    gosgd = study["variants"]["GoSGD"]["exchange"]
    if "wire_dtype" in (args.gosgd_options or {}):
        del gosgd["compress"]
    gosgd |= args.gosgd_options or {}
    return study


def _variant(study: Settings, name: str, scenario: str, optimizer: str | None) -> Settings:
    """Return a variant of the study on the cluster of a scenario."""
    variant = (_OTHER_VARIANTS | study["variants"])[name]
    variant = merge_settings({"run": {"workers": study["run"]["workers"]}, "tune": study["tune"]}, variant)
    if scenario != STUDY_SCENARIO:  # a sweep rejects equal configurations, as one worker has in two scenarios
        variant["name"] = scenario
    if optimizer == "adamw":
        rates = [_ADAMW_LR_FACTOR * lr for lr in variant["tune"]["optimizer.lr"]]
        variant = merge_settings(variant, {"optimizer.name": optimizer, "tune": {"optimizer.lr": rates}})
    return merge_settings({"simulate": _cluster(study, SCENARIOS[scenario], variant["run"]["workers"])}, variant)


def _cluster(study: Settings, scenario: Scenario, workers: int) -> Settings:
    options = SimulateConfig(**study["simulate"])
    assert isinstance(options.step_time, float) and options.model_bytes
    step_times = [options.step_time * factor for factor in (scenario.slowness * workers)[:workers]]
    if scenario.copies_per_step is None:
        return {"step_time": step_times, "bandwidth": None, "latency": 0}
    bytes_per_s = scenario.copies_per_step * options.model_bytes / options.step_time
    return {"step_time": step_times, "bandwidth": f"{bytes_per_s:.0f}B/s"}


def select_variants(study: Settings, args: Namespace) -> Settings:
    """Return the sweep with a variant for each selected scenario and engine."""
    names = list(study["variants"])
    if args.engines:
        names = [ENGINES[engine] for engine in args.engines.split(",")]
    variants = {}
    for scenario in (args.scenarios or STUDY_SCENARIO).split(","):
        prefix = ""
        if scenario != STUDY_SCENARIO:
            prefix = f"{scenario}, "
            report.progress(f"{scenario}: DiLoCo and PerSyn keep the periods that suit {STUDY_SCENARIO}")
        for name in names:
            variants[prefix + name] = _variant(study, name, scenario, args.optimizer)
    return study | {"variants": variants}
