"""Reads the files of a run directory."""

import json
import re
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file


def lines(path: Path) -> list[dict[str, Any]]:
    """Return the objects in a JSON Lines file."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def summary_of(folder: Path) -> dict[str, Any]:
    """Return the final summary of the run in `folder`/run."""
    summary: dict[str, Any] = json.loads((folder / "run" / "final" / "summary.json").read_text())
    return summary


def warnings_in(folder: Path, output: str) -> list[str]:
    """Return gosgd's warnings in the output of a command, and in the logs of the workers of all runs below `folder`."""
    texts = [output, *(path.read_text() for path in folder.rglob("logs/*/*/stderr.log"))]
    return [line for text in texts for line in text.splitlines() if re.search(r"\bwarning: | WARNING ", line)]


def assert_same_final_model(one: Path, other: Path, rtol: float = 1e-4, atol: float = 1e-5) -> None:
    """Assert that the final models of two runs are equal within the tolerances."""
    first, second = (load_file(run / "final" / "model.safetensors") for run in (one, other))
    torch.testing.assert_close(first, second, rtol=rtol, atol=atol)
