"""Runs `gosgd train` as a separate process and reads its run directory."""

import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

ROOT = Path(__file__).parents[2]
_GRACE_S = 10.0
_LAST_LINES = 15
_MEASURED = {"loss", "test_loss", "consensus_error"}

Settings = dict[str, Any]


def recipe(name: str) -> Settings:
    """Return the settings of a recipe, as input for `train`, with the sampling of the published figures."""
    return load(name, ["train.sampling=independent"], RunConfig).data


def train(settings: Settings, workers: int, folder: Path) -> dict[str, Any]:
    """Run `gosgd train` and return the `summary` of the run.

    Args:
        folder: run directory; the configuration and the output are written next to it.

    Raises:
        RuntimeError: the command failed; the message contains the end of its output.
    """
    config = folder.with_name(f"{folder.name}.yaml")
    log = folder.with_name(f"{folder.name}.log")
    folder.parent.mkdir(parents=True, exist_ok=True)
    # JSON is YAML; the run options are the recipe's, and the folder is the one given here.
    config.write_text(json.dumps(settings | {"run": {**settings.get("run", {}), "dir": str(folder.resolve())}}))
    command = [sys.executable, "-m", "gosgd", "train", str(config.resolve()), "--workers", str(workers)]
    with log.open("w") as output:
        process = subprocess.Popen(
            command, cwd=ROOT, stdout=output, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL, start_new_session=True
        )
    try:
        code = process.wait()
    finally:
        _stop(process)
    said = "\n".join(log.read_text(errors="replace").splitlines()[-_LAST_LINES:])
    has_result = code == 0 and RunDirectory(folder).summary.is_file()
    if not has_result and "gosgd: training has diverged" not in said:
        raise RuntimeError(f"{' '.join(command)} ended with exit code {code}:\n{said}")
    return summary(folder)


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a launcher if it is running; its workers save checkpoints."""
    process.terminate()
    try:
        process.wait(_GRACE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def summary(folder: Path) -> dict[str, Any]:
    """Return the summary of a run that has finished or diverged. In the second case its results are NaN."""
    if written := RunDirectory(folder).summary_of_last_job():
        return _numbers(written)
    return dict.fromkeys((*_MEASURED, "accuracy", "steps", "seconds"), math.nan) | {"diverged": True}


def lines(path: Path) -> list[dict[str, Any]]:
    """Read the lines of a metrics file."""
    return [_numbers(json.loads(line)) for line in path.read_text().splitlines()]


def _numbers(figures: dict[str, Any]) -> dict[str, Any]:
    """Replace null, which marks the figures of a diverged run, by NaN."""
    return figures | {name: math.nan for name in _MEASURED & {*figures} if figures[name] is None}
