"""Reads the files of --comparisons and --results, whose formats date from before the benchmark was a sweep."""

from __future__ import annotations

import json
from argparse import Namespace
from pathlib import Path
from typing import Literal

import yaml
from pydantic import BaseModel, ConfigDict, PositiveFloat, PositiveInt, TypeAdapter

from benchmarks.common import report
from benchmarks.time_to_loss.sweep_file import ENGINES, SCENARIOS, Settings, is_available, variant_of
from gosgd.utils.errors import UserError


class _Setting(BaseModel):
    model_config = ConfigDict(extra="allow")  # the options of the engine
    lr: PositiveFloat | None = None
    length: PositiveFloat = 1.0  # in multiples of --steps


class _Comparison(BaseModel):
    model_config = ConfigDict(extra="forbid")
    table: str
    optimizer: Literal["muon", "adamw"]
    scenario: str = "equal"
    workers: PositiveInt = 4
    batches: PositiveInt = 4  # the global batch size, in multiples of --batch
    large: bool = False
    engines: dict[str, list[_Setting]]
    real: list[str] = []
    seeds: list[int] = []


def listed_variants(study: Settings, args: Namespace) -> Settings:
    """Return the sweep with a variant for each selected setting in the file of --comparisons."""
    try:
        comparisons = TypeAdapter(list[_Comparison]).validate_python(yaml.safe_load(args.comparisons.read_text()))
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise UserError(f"got {args.comparisons}, expected a YAML file with a list of comparisons ({error})") from None
    report.progress(
        f"{args.comparisons}: table, real, seeds and fragments are ignored, because all settings run in one simulated"
        " sweep with --target and --seeds, and DiLoCo is not streamed"
    )
    variants: Settings = {}
    for number, comparison in enumerate(comparisons, 1):
        is_selected = _is_selected(comparison.scenario, args.scenarios, list(SCENARIOS))
        if not is_selected or args.optimizer not in (None, comparison.optimizer):
            continue
        for engine, settings in comparison.engines.items():
            if not _is_selected(engine, args.engines, list(ENGINES)):
                continue
            for setting in settings or [_Setting()]:
                values = [f"{key}={value}" for key, value in setting.model_dump(exclude_unset=True).items()]
                name = " ".join([str(number), comparison.scenario, comparison.optimizer, engine, *values])
                # A file may repeat a setting, and a sweep rejects equal configurations.
                variants[name] = _variant(study, comparison, engine, setting, args) | {"name": f"gpt-{len(variants)}"}
    return study | {"variants": variants}


def _is_selected(name: str, selection: str | None, known: list[str]) -> bool:
    if (selection and name not in selection.split(",")) or not is_available(name):
        return False
    if name not in known:
        raise UserError(f"--comparisons: got {name!r}, expected one of {', '.join(known)}")
    return True


def _variant(study: Settings, comparison: _Comparison, engine: str, setting: _Setting, args: Namespace) -> Settings:
    variant = variant_of(study, ENGINES[engine], comparison.scenario, comparison.optimizer, comparison.workers)
    variant["data.batch_size"] = study["data"]["batch_size"] * comparison.batches // comparison.workers
    variant["train.steps"] = round(setting.length * study["train"]["steps"])
    if comparison.large:
        variant["model"] = {"width": 2 * study["model"]["width"], "layers": 5 * study["model"]["layers"] // 2}
    if setting.lr:
        variant |= {"optimizer.lr": setting.lr, "tune": {"optimizer.lr": None}}
    options = dict(setting.model_extra or {})
    if engine == "gosgd":
        options = {"wire_dtype": "float32"} | options | (args.gosgd_options or {})
    elif engine == "diloco":
        options.pop("fragments", None)
        options = {"tau" if key == "period" else f"rule.{key}": value for key, value in ({"bits": 8} | options).items()}
    return variant | {f"exchange.{key}": value for key, value in options.items()}


def stored_runs_table(path: Path) -> str:
    """Format the runs that a release up to 0.8.0 saved in the file of --results."""
    keys = ["scenario", "optimizer", "engine", "options", "lr", "steps", "workers", "seed", "real"]
    rows = []
    try:
        for run in map(json.loads, path.read_text().splitlines()[1:]):  # the first line describes the machine
            trial, outcome = run["trial"], run["outcome"]
            settings = [*(trial[key] for key in keys), trial["task"]["width"], trial["task"]["sequences"]]
            rows.append([*map(str, settings), f"{outcome['loss']:.3f}", f"{outcome['seconds']:.1f}"])
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"got {path}, expected saved runs of this benchmark ({error!r})") from None
    return report.table([*keys, "width", "global batch", "loss", "seconds"], rows)
