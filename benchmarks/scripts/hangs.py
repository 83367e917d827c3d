"""The seconds until the terminal shows the line of a mistake, under torchrun and under `gosgd run`.

python -m benchmarks.scripts.hangs --json benchmarks/results/scripts_hangs.json
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers, mistakes

MISTAKES = (
    "reduce_on_rank_0",
    "barrier_on_rank_0",
    "fewer_batches",
    "skipped_backward",
    "stop_on_one_rank",
    "both_receive_first",
    "fsdp_save_on_rank_0",
    "file_lock_at_start",
    "lock_in_loader",
    "regex_holds_gil",
    "segfault",
    "segfault_in_loader",
)
LAUNCHERS = {
    "torchrun": (launchers.torchrun(2), {}),
    "torchrun with DETAIL": (launchers.torchrun(2), {"TORCH_DISTRIBUTED_DEBUG": "DETAIL"}),
    "gosgd run": ([*launchers.gosgd_run(2), "--grace=1"], {}),
}
_POLL_S = 0.1
_AT_ONCE = 4
"""Jobs that run side by side. They mostly wait."""


@contextlib.contextmanager
def started(launcher: str, mistake: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Start the script in a new folder, in which the file `terminal` gets the output."""
    words, variables = LAUNCHERS[launcher]
    with tempfile.TemporaryDirectory() as name, Path(name, "terminal").open("w") as terminal:
        shutil.copy(mistakes.__file__, name)  # gosgd does not count its own folders as the user's code
        command = [sys.executable, "-m", *words, "mistakes.py", mistake]
        environment = os.environ | {"OMP_NUM_THREADS": "1", **variables}
        with subprocess.Popen(command, cwd=name, env=environment, stdout=terminal, stderr=terminal) as process:
            try:
                yield process, Path(name)
            finally:
                process.terminate()


def time_to_line(launcher: str, mistake: str, limit_s: float) -> dict[str, Any]:
    """Return the seconds from the last step to the right line, or None, and the exit code by then."""
    source = Path(mistakes.__file__).read_text().splitlines()
    (number,) = [number for number, text in enumerate(source, 1) if mistake in text.rpartition("  # ")[2].split()]
    right_line = re.compile(rf'mistakes\.py(:|", line ){number}\b')
    with started(launcher, mistake) as (process, folder):
        while True:
            time.sleep(_POLL_S)
            code, output, progress = process.poll(), (folder / "terminal").read_text(), folder / "progress"
            seconds = time.time() - progress.stat().st_mtime if progress.exists() else 0.0
            is_shown = bool(right_line.search(output))
            if is_shown or code is not None or seconds > limit_s:
                return {"seconds": seconds if is_shown else None, "exit_code": code}


def long_evaluation() -> dict[str, Any]:
    """Return the exit code of a healthy job whose rank 0 evaluates for two minutes, and the lines about that."""
    with started("gosgd run", "long_evaluation") as (process, folder):
        code = process.wait()
        return {"exit_code": code, "lines": re.findall(r"(?:no step|deadlock).*", (folder / "terminal").read_text())}


def _cell(result: dict[str, Any]) -> str:
    if result["seconds"] is not None:
        return f"{result['seconds']:.1f} s"
    return {None: "hangs", 0: "no error"}.get(result["exit_code"], "fails without the line")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.hangs", __doc__)
    command.add_argument("--mistakes", type=command_line.some_of(MISTAKES), default=",".join(MISTAKES), help="to make")
    command.add_argument("--limit-s", type=command_line.above_zero, default=60.0, help="wait after the last step")
    given, machine = command_line.begin(command, arguments, mistakes="stop_on_one_rank")
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        healthy = None if given.quick else pool.submit(long_evaluation)
        jobs = {
            mistake: {launcher: pool.submit(time_to_line, launcher, mistake, given.limit_s) for launcher in LAUNCHERS}
            for mistake in given.mistakes.split(",")
        }
    found = {mistake: {name: job.result() for name, job in row.items()} for mistake, row in jobs.items()}
    print(report.table(("mistake", *LAUNCHERS), [(name, *map(_cell, row.values())) for name, row in found.items()]))
    evaluation = healthy and healthy.result()
    if evaluation:
        print(f"an evaluation of two minutes: exit code {evaluation['exit_code']}", *evaluation["lines"], sep="\n")
    report.finish(given, machine, {"mistakes": found, "long_evaluation": evaluation})


if __name__ == "__main__":
    report.run(main)
