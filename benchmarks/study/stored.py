"""Stores the verdicts of the language-model study, with their tuning trials, and reads them again."""

import json
import math
from pathlib import Path
from typing import Any

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from gosgd.launch.experiments.report.run_reader import RunData, read_all
from gosgd.launch.experiments.report.verdict import VERDICT_FILE, ComparisonVerdict
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.utils.errors import UserError

FOLDER = ROOT / "benchmarks/results/study"
_DIFFERENT_IN_TRIALS = ("optimizer.lr", "seed", "data.held_out", "run.dir", "run.checkpoint_every", "run.eval_test")
_KEYS_OF_TRIALS = ("name", "method", "is_baseline", "steps", "validation_losses")


def path(name: str) -> Path:
    return FOLDER / f"{name}.json"


def record(name: str) -> dict[str, Any]:
    if not path(name).is_file():
        raise UserError(f"got no result in {path(name)}; train it first with: python -m benchmarks.study {name}")
    return dict(json.loads(path(name).read_text()))


def verdict(name: str) -> ComparisonVerdict:
    return ComparisonVerdict.model_validate(record(name) | {"text": []})


def best_rates(name: str) -> dict[str, float]:
    """Return each method's best learning rate for its longest run, which for a baseline decides the speed-up."""
    rates = {}
    for row in sorted(record(name)["rows"], key=lambda row: row["steps"]):  # a longer run replaces a shorter one
        losses = {rate: loss or math.inf for rate, loss in row["validation_losses"]}  # a failed trial has no loss
        rates[row["method"]] = min(losses, key=losses.__getitem__)
    return rates


def store(name: str, folder: Path) -> None:
    """Store the verdict of a finished comparison, with the versions, and each row's settings and tuning trials."""
    entries = json.loads((folder / VERDICT_FILE).read_text())
    trial_paths = [run.directory.path for run in SweepFolder(folder).trials_folder().runs()]
    trials = read_all(trial_paths) if trial_paths else []
    for row in (*entries["rows"], *entries["longer_rows"]):
        runs = read_all([folder / run for run in row.pop("runs")])
        own_trials = [trial for trial in trials if _untuned(trial) == _untuned(runs[0])]
        row["seeds"] = [run.config["seed"] for run in runs]
        row["exchange"] = _exchange(runs[0])
        row["validation_losses"] = sorted((run.config["optimizer.lr"], run.summary.get("loss")) for run in own_trials)
    del entries["text"]  # it names the folder
    if name.endswith("_tuning"):  # the study uses nothing but its trials
        rows = (*entries["rows"], *entries["longer_rows"])
        entries = {"rows": [{key: row[key] for key in _KEYS_OF_TRIALS} for row in rows]}
    environment = runs[0].environment
    versions = {"python": environment["python"], **environment["packages"]}
    path(name).write_text(report.compact_json(versions | entries))


def _exchange(run: RunData) -> dict[str, Any]:
    return {key.removeprefix("exchange."): value for key, value in run.config.items() if key.startswith("exchange.")}


def _untuned(run: RunData) -> dict[str, Any]:
    return {key: value for key, value in run.config.items() if key not in _DIFFERENT_IN_TRIALS}
