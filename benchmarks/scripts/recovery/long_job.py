"""The time and the memory of a restart late in a job, and the size of its journal.

python -m benchmarks.scripts.recovery.long_job --json benchmarks/results/scripts_long_job.json
"""

import json
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers
from benchmarks.scripts.recovery import long_loop
from gosgd.trainers.checkpoints import file_format

_MIB = 2**20


def restart_at(step: int, folder: Path) -> dict[str, Any]:
    """Return the figures of a restart, from the files of long_loop.py."""
    died, repeated, trains = (
        json.loads((folder / f"{name}-{step}.json").read_text()) for name in ("died", "repeated", "trains")
    )
    return {
        "step": step,
        "restart_s": trains["at"] - died["at"],
        "repeated_step_ms": 1000 * repeated["seconds"] / step,
        "repeated_step_cpu_ms": 1000 * repeated["cpu_s"] / step,
        "peak_before_mib": died["peak_bytes"] / _MIB,
        "peak_after_mib": trains["peak_bytes"] / _MIB,
    }


def bytes_of_journal(run: Path) -> int:
    """Return those of rank 0 that grow with the steps."""
    journals = file_format.read(run / "checkpoints/consensus.safetensors")[1]["script"]["journals"]
    segments = [file for name, file in journals["segments"].items() if name.startswith("journal-0-")]
    sizes: list[int] = [(run / "journal" / file).stat().st_size for file in segments]
    return sum(sizes) + len(journals["records"].get("journal-0-tail", ()))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.recovery.long_job", __doc__)
    command.add_argument("--steps", type=command_line.wholes(1), default="10000,100000", help="at which a rank dies")
    given, machine = command_line.begin(command, arguments, steps="100")
    steps = sorted(map(int, given.steps.split(",")))
    with tempfile.TemporaryDirectory() as name:
        launcher = [*launchers.gosgd_run(2), "--steps=equal", "--run-dir=run"]
        launchers.run(launcher, [long_loop.__file__, *map(str, steps)], Path(name))
        restarts = [restart_at(step, Path(name)) for step in steps]
        bytes_per_step = bytes_of_journal(Path(name, "run")) / steps[-1]
    rows = [[f"{one['step']:,}", *(f"{value:.2f}" for value in list(one.values())[1:])] for one in restarts]
    print(report.table(("step", "restart, s", "repeated step, ms", "its CPU time", "peak before, MiB", "after"), rows))
    print(f"the journal has {bytes_per_step:.0f} bytes for each step and rank")
    report.finish(given, machine, {"restarts": restarts, "bytes_per_step": bytes_per_step})


if __name__ == "__main__":
    report.run(main)
