"""Writes the results in benchmarks/results/gpu into docs/reference/gpus.md."""

import json
from collections import Counter
from pathlib import Path

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.gpu.results import HEADER, notes, summary

PAGE, STORED = ROOT / "docs/reference/gpus.md", ROOT / "benchmarks/results/gpu"
_VERSIONS = {
    "driver": "driver",
    "cuda": "CUDA",
    "python": "Python",
    "torch": "torch",
    "triton": "Triton",
    "torchft": "torchft",
    "nixl": "NIXL",
}


def _section(path: Path) -> str:
    document = json.loads(path.read_text())
    machine, settings, rows = document["machine"], document["settings"], document["results"]
    if settings["quick"] or not machine["gpus"] or machine["emulated"]:
        raise ValueError(f"got a trial run in {path.name}, expected a full-size check on a real GPU")
    gpus = Counter(f"{gpu['name']} ({gpu['memory_gb']} GB)" for gpu in machine["gpus"])
    hardware = ", ".join(f"{count} x {gpu}" for gpu, count in gpus.items())
    versions = ", ".join(f"{title} {machine[key]}" for key, title in _VERSIONS.items() if machine[key])
    selection = f", restricted to names with {' or '.join(settings['only'])}" if settings["only"] else ""
    introduction = (
        f"**{hardware}** with {machine['cpus_allowed']} CPUs ran {', '.join(f'`{p}`' for p in settings['parts'])}"
        f"{selection} on {machine['started'][:10]}, at commit {machine['commit'] or 'unknown'}, with {versions}"
        f" ([all rows](../../benchmarks/results/gpu/{path.name}))."
    )
    remarks = "\n".join(f"- {note}" for note in notes(rows))
    return "\n\n".join(filter(None, (introduction, report.grid(HEADER, summary(rows)), remarks)))


def filled(folder: Path) -> str:
    """Return the page with a section for each result in `folder`."""
    sections = (
        "\n\n".join(map(_section, sorted(folder.glob("*.json"))))
        or "No result is stored: gosgd has not run on a real GPU."
    )
    return report.filled(PAGE.read_text(), lambda name: sections)


def main() -> None:
    PAGE.write_text(filled(STORED))


if __name__ == "__main__":
    main()
