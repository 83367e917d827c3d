"""Scripts that are killed and stopped at random moments, beside an undisturbed torchrun.

python -m benchmarks.scripts.recovery --json benchmarks/results/scripts_recovery.json
"""

import argparse
import contextlib
import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import PORT, with_descendants
from benchmarks.scripts import launchers
from benchmarks.scripts.recovery import results
from gosgd.gossip.communication.membership.shm_directory import root

SCRIPT = str(Path(__file__).with_name("kinds.py"))
KINDS = ("loader", "own_batches", "accelerate", "trainer", "lightning")
CASES = ("two-ranks", "three-ranks", "replaced-host", "without-journal")
_FAULTS = {"kill": 6, "kill in a repetition": 2, "kill of all ranks": 1, "kill with the launcher": 1, "stop": 2}
"""With their frequencies."""
_MOMENTS = ("forward", "backward", "update", "log", "evaluation", "save")
_BATCHES, _PATIENCE_S = 20, 120.0


class Progress(NamedTuple):
    """What `moment` of kinds.py has written last."""

    process: int = 0
    count: int = 0  # type: ignore[assignment]
    moment: str = ""


class Job:
    """A launcher that can be started again, in a folder that keeps its output."""

    def __init__(self, command: Sequence[str], folder: Path, stack: contextlib.ExitStack, **variables: str) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self.memory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="recovery-", dir=root())))
        self._command = command
        self._variables = os.environ | {"OMP_NUM_THREADS": "1", "GOSGD_SHM_DIR": str(self.memory), **variables}
        self.start()
        stack.callback(self.kill)

    def start(self) -> None:
        with (self.folder / "output").open("a") as file:
            options: dict[str, Any] = {"cwd": self.folder, "env": self._variables, "stdout": file, "stderr": file}
            self.process = subprocess.Popen(self._command, **options)

    def progress(self, rank: int) -> Progress:
        words = path.read_text().split() if (path := self.folder / f"progress-{rank}").exists() else []
        return Progress(int(words[0]), int(words[1]), words[2]) if words else Progress()

    def wait_until(self, condition: Callable[[], bool]) -> bool:
        """Return False if the launcher ends before the condition holds."""
        deadline = time.monotonic() + _PATIENCE_S
        while not condition():
            if self.process.poll() is not None:
                return False
            if time.monotonic() > deadline:
                raise RuntimeError(f"the job hangs:\n{self.output()[-3000:]}")
            time.sleep(0.002)
        return True

    def kill(self) -> None:
        if self.process.poll() is None:
            _kill(*with_descendants(self.process.pid))
            self.process.wait()

    def output(self) -> str:
        return (self.folder / "output").read_text()

    def finish(self) -> None:
        if self.process.wait(_PATIENCE_S):
            raise RuntimeError(f"the job has failed:\n{self.output()[-3000:]}")


def _kill(*processes: int) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)


def _gosgd(*options: str) -> list[str]:
    usual = ["--steps=equal", "--run-dir=run", "--resume=auto", "--restarts=100", "--checkpoint-every=2"]
    return [sys.executable, "-m", "gosgd", "run", *usual, *options, SCRIPT]


def disturb(job: Job, ranks: int, given: argparse.Namespace, loses_journal: bool) -> Counter[str]:
    """Cause faults at random batches and moments, and return how many there have been of each kind."""
    generator, made = random.Random(given.seed), Counter[str]()
    batches = sorted(generator.sample(range(3, (given.epochs - 1) * _BATCHES), given.faults))
    dead: set[int] = set()

    def has_reached(rank: int, count: int, moment: str = "") -> Callable[[], bool]:
        def condition() -> bool:
            now = job.progress(rank)
            is_there = now.count >= count and (moment in ("", now.moment) or now.count > count + _BATCHES)
            return now.process not in dead and is_there

        return condition

    for batch in batches:
        (fault,) = generator.choices(list(_FAULTS), list(_FAULTS.values())) if not loses_journal else ["kill"]
        rank, moment = generator.randrange(ranks), generator.choice(_MOMENTS)
        is_rare = moment in ("evaluation", "save")  # to wait for each of them would use up the epochs
        if not job.wait_until(has_reached(rank, batch, "" if is_rare and batch % _BATCHES < _BATCHES // 2 else moment)):
            break
        time.sleep(generator.uniform(0, given.pass_s / 4))
        hit = job.progress(rank)
        made.update([fault, f"in {hit.moment}"])
        victims = {
            job.progress(one).process for one in ([rank] if fault in ("kill", "kill in a repetition") else range(ranks))
        }
        dead |= victims
        if fault in ("stop", "kill with the launcher"):
            job.process.terminate() if fault == "stop" else job.kill()
            job.process.wait(_PATIENCE_S)
            job.start()
        else:
            _kill(*victims)
        for record in job.memory.rglob("journal-*") if loses_journal else ():
            record.unlink(missing_ok=True)
        if fault == "kill in a repetition" and job.wait_until(has_reached(rank, hit.count // 2)):
            dead.add(process := job.progress(rank).process)
            _kill(process)
    return made


def replace_host(kind: str, folder: Path, stack: contextlib.ExitStack, variables: dict[str, str]) -> list[Job]:
    """Run a script on two hosts, and replace the second by one with an empty disk in the middle of the training."""
    net = stack.enter_context(network_namespaces.network(3))
    variables = variables | {"GOSGD_SECRET": secrets.token_hex(32), "UCX_TLS": "tcp"}
    nodes = ["--nnodes=2", "--nproc-per-node=1", f"--master-addr={net.addresses[0]}", f"--master-port={PORT}"]

    def start(host: int) -> Job:
        command = _gosgd(*nodes, f"--node-rank={min(host, 1)}", "--wait-for-restart=inf")
        return Job([*net.inside(host), *command, kind], folder / f"host-{host}", stack, **variables)

    first, second = start(0), start(1)
    second.wait_until(lambda: second.progress(1).count > int(variables["EPOCHS"]) * _BATCHES // 2 + 5)
    net.cut(1)
    second.kill()
    return [first, start(2)]


def measure(kind: str, case: str, folder: Path, given: argparse.Namespace) -> dict[str, Any]:
    """Run one kind of script with faults, and compare it with torchrun."""
    ranks = 3 if case == "three-ranks" else 2
    variables = {"EPOCHS": str(given.epochs), "ACCELERATE_USE_CPU": "true", "PASS_S": str(given.pass_s)}
    with contextlib.ExitStack() as stack:
        if not (reference := folder.with_name(f"{kind}-torchrun-{ranks}")).exists():
            command = [sys.executable, "-m", *launchers.torchrun(ranks), SCRIPT, kind]
            Job(command, reference, stack, **variables | {"PASS_S": "0"}).finish()
        folder.mkdir()
        if case == "replaced-host":
            jobs, faults = replace_host(kind, folder, stack, variables), Counter(["replaced host"])
        else:
            jobs = [Job([*_gosgd(f"--workers={ranks}"), kind], folder / "host", stack, **variables)]
            faults = disturb(jobs[0], ranks, given, loses_journal=case == "without-journal")
        if case == "without-journal" and (code := jobs[0].process.wait(_PATIENCE_S)):
            return {"kind": kind, "case": case, "faults": faults, "exit_code": code}
        for job in reversed(jobs):
            job.finish()
            shutil.copytree(job.folder, folder / "all", ignore=shutil.ignore_patterns("run"), dirs_exist_ok=True)
    # A launcher that is killed may not have shown the last lines, so they are read from the logs of rank 0.
    attempts = (jobs[0].folder / "run/logs/worker-0").glob("attempt-*")
    output = "".join((one / "stdout.log").read_text() for one in sorted(attempts, key=lambda one: int(one.name[8:])))
    difference = results.compare(
        results.read(folder / "all", output), results.read(reference, (reference / "output").read_text())
    )
    remarks = [
        line for job in jobs for line in job.output().splitlines() if "gosgd: warning" in line or "missed" in line
    ]
    return {"kind": kind, "case": case, "faults": faults, **difference._asdict(), "remarks": remarks}


def _cells(found: dict[str, Any]) -> tuple[str, str, str]:
    if "exit_code" in found:
        return f"the job ends with exit code {found['exit_code']}", "", ""
    return f"{found['numbers']:,}", str(len(found["unequal"])), f"{found['largest']:.1e}"


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.recovery", __doc__)
    command.add_argument("--kinds", type=command_line.some_of(KINDS), default=",".join(KINDS), help="scripts")
    command.add_argument(
        "--cases",
        type=command_line.some_of(CASES),
        default=",".join(CASES),
        help="all but the first run only the first script",
    )
    command.add_argument("--faults", type=command_line.COUNT, default=20, help="in each job")
    command.add_argument("--epochs", type=command_line.whole(2), default=12, help=f"of {_BATCHES} batches")
    command.add_argument("--pass-s", type=command_line.above_zero, default=0.01, help="sleep of a forward pass")
    command.add_argument("--seed", type=int, default=0, help="of the faults")
    command.add_argument("--out", type=Path, help="a new folder that keeps the files of the jobs")
    given, machine = command_line.begin(command, arguments, kinds="own_batches", cases=CASES[0], faults=1, epochs=2)
    if "replaced-host" in given.cases and (reason := network_namespaces.why_none()):
        command.error(f"{reason}; leave the case replaced-host out")
    kinds, found = given.kinds.split(","), []
    with tempfile.TemporaryDirectory() as name:
        out = (given.out or Path(name)).resolve()
        out.mkdir(exist_ok=True)
        for case in given.cases.split(","):
            for kind in kinds if case == CASES[0] else kinds[:1]:
                found.append(measure(kind, case, out / f"{kind}-{case}", given))
                report.progress(str(found[-1]))
    header = ("script", "case", "numbers and lines", "files that differ", "largest difference of a weight")
    print(report.table(header, [(one["kind"], one["case"], *_cells(one)) for one in found]))
    report.finish(given, machine, found)


if __name__ == "__main__":
    report.run(main)
