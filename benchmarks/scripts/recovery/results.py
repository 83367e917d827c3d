"""Reads all that a script of kinds.py has written, and compares it with another run."""

import csv
import json
import math
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader


class Difference(NamedTuple):
    """Between two runs.

    Attributes:
        numbers: that have been compared.
        unequal: the files with a number that differs in any bit, or with other rows.
        largest: difference of a weight.
    """

    numbers: int
    unequal: list[str]
    largest: float


def read(folder: Path, output: str) -> dict[str, Any]:
    """Return the content of each log and of each file of weights, without times."""
    found: dict[str, Any] = {"terminal": re.findall(r"^number: .*", output, re.MULTILINE)}
    for path in sorted(folder.rglob("*")):
        name = str(path.relative_to(folder))
        if path.suffix == ".pt" and not name.startswith("out/"):
            found[name] = torch.load(path)
        elif path.suffix == ".ckpt":
            found[name] = torch.load(path)["state_dict"]
        elif path.name == "metrics.csv":
            found[name] = [
                {key: value for key, value in row.items() if value}
                for row in csv.DictReader(path.read_text().splitlines())
            ]
        elif path.suffix in (".csv", ".jsonl"):
            found[name] = path.read_text().splitlines()
        elif path.suffix == ".log":
            found[name] = re.findall(r"number: .*", path.read_text())
        elif path.name == "trainer_state.json":
            found[name] = [_without_times(entry) for entry in json.loads(path.read_text())["log_history"]]
        elif "tfevents" in path.name:
            events = LegacyEventFileLoader(str(path)).Load()
            scalars = [(value.tag, one.step, value.simple_value) for one in events for value in one.summary.value]
            log = re.sub(r"runs/.*", "runs", str(path.parent.relative_to(folder)))  # the Trainer names it by the time
            scalars = [*found.get(log, []), *(one for one in scalars if _without_times({one[0]: 0}))]
            found[log] = sorted(scalars, key=lambda one: one[:2])
    return found


def _without_times(entry: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in entry.items() if not name.endswith(("runtime", "second"))}


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item)
    else:
        yield from value.flatten().tolist() if isinstance(value, torch.Tensor) else [value]


def compare(found: Mapping[str, Any], expected: Mapping[str, Any]) -> Difference:
    """Compare two results of `read`."""
    texts = [{name: list(map(repr, _leaves(content))) for name, content in one.items()} for one in (found, expected)]
    unequal = sorted(name for name in {*found, *expected} if texts[0].get(name) != texts[1].get(name))
    weights = [list(_leaves(list(one["result-0.pt"]["weights"].values()))) for one in (found, expected)]
    largest = max(math.fabs(own - other) for own, other in zip(*weights, strict=True))
    return Difference(sum(map(len, texts[1].values())), unequal, largest)
