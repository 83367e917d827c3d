"""Helpers for the launcher's tests: a small job, ways to start it, and checks for leftover processes and files."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.commands import Command, environment, gosgd
from support.interpreters import torchrun
from support.remote_objects import process_state, until

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import DIRECTORY_PREFIX, ShmDirectory, root

CONFIG = """\
name: small
seed: 3
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [16]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 60}
run: {workers: 2, log_every: 10, eval_every: 20, tensorboard: false}
"""

PARTS = '''\
"""A data set and models of the user's own; batches come slowly while a file called `slowly` lies in the folder, and
not at all while one called `stuck` does; a worker for which none comes says so in a file."""

import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import Dataset

HERE = Path(__file__).parent


class Points(Dataset):
    def __init__(self, count, seed):
        generator = torch.Generator().manual_seed(seed)
        self.x = torch.randn(count, 4, generator=generator)
        self.targets = (self.x.sum(1) > 0).long()

    def __len__(self):
        return len(self.targets)

    def __getitems__(self, indices):
        if (HERE / "slowly").exists():
            time.sleep(0.02)
        if (HERE / "very_slowly").exists():
            time.sleep(1)
        while (HERE / "stuck").exists():
            (HERE / f"stuck-{os.environ['RANK']}").touch()
            time.sleep(0.1)
        return [(self.x[index], self.targets[index]) for index in indices]

    def __getitem__(self, index):
        return self.x[index], self.targets[index]


def points():
    return Points(512, 0), Points(128, 1)


def linear(shape, classes):
    return nn.Linear(shape[0], classes)


class Failing(nn.Linear):
    """Ends its process silently, or raises an error, in a given training step."""

    def __init__(self, shape, classes, how="exit", at=1):
        super().__init__(shape[0], classes)
        self.how, self.at, self.calls = how, at, 0

    def forward(self, x):
        self.calls += self.training
        if self.calls == self.at:
            if self.how == "exit":
                os._exit(7)
            raise {"mistake": ValueError, "bug": RuntimeError}[self.how]("got points,\\nexpected lines")
        return super().forward(x)


class FailingLater(Failing):
    """Fails three steps later after its restart, because the same error at the same step would end the job."""

    def forward(self, x):
        if self.training and not self.calls:
            self.at += 3 * os.path.exists("has_failed")
            open("has_failed", "w").close()
        return super().forward(x)


class InStep(torch.optim.SGD):
    """In its first steps, each of two workers waits until the other has reached the same step."""

    def __init__(self, params, lr, steps):
        super().__init__(params, lr)
        self.steps, self.made = steps, 0
        self.register_step_pre_hook(self.meet)

    def meet(self, *_):
        self.made += 1
        is_estimate = self.param_groups[0]["params"][0].is_meta  # the launcher's step, for the size of the state
        if self.made <= self.steps and not is_estimate:
            (HERE / f"step-{self.made}-{os.environ['RANK']}").touch()
            while not all((HERE / f"step-{self.made}-{rank}").exists() for rank in (0, 1)):
                time.sleep(0.001)
'''

OWN = """\
name: own
data: {name: 'parts:points', batch_size: 16}
model: {name: 'parts:linear'}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 2000}
run: {workers: 2, log_every: 10, eval_every: 200, tensorboard: false}
"""


def in_step(steps: int) -> str:
    """Return a config override that makes two workers take their first `steps` steps in lockstep.

    A small asynchronous job is so short that one worker might otherwise take all the steps. The working directory must
    contain `PARTS` as parts.py, and the override works only once per directory.
    """
    return f"optimizer={{name: 'parts:InStep', lr: 0.1, steps: {steps}}}"


@contextlib.contextmanager
def started(folder: Path, *arguments: str, program: Callable[[Sequence[str]], int] = gosgd) -> Iterator[Command]:
    """Run `program`, by default `gosgd`, in a subprocess in `folder`. Kill all the folder's processes afterwards."""
    with Command(folder, arguments, environment(), program) as process:
        try:
            yield process
        finally:
            process.kill()
            for pid in processes(folder):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def under_torchrun(*arguments: str, options: Sequence[str] = ()) -> tuple[str, str]:
    """Run two workers under torchrun, check the exit code, and return stdout and stderr."""
    with start_torchrun(Path.cwd(), *options, "-m", "gosgd", "train", *arguments) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    return out, err


def start_torchrun(folder: Path, *arguments: str) -> Command:
    """Start torchrun with two workers in the working directory `folder`."""
    return Command(folder, ["--standalone", "--nproc-per-node=2", *arguments], environment(), torchrun)


@contextlib.contextmanager
def meanwhile(action: Callable[[], None]) -> Iterator[None]:
    """Run `action` in a thread during the `with` block; its exceptions fail the test."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(action)
        yield
        running.result()


def block_batches(folder: Path, workers: int = 2) -> None:
    """Block the data set in `PARTS`, and wait until all workers are waiting for a batch."""
    (folder / "stuck").touch()
    until(lambda: all((folder / f"stuck-{rank}").exists() for rank in range(workers)))


def processes(folder: Path) -> list[int]:
    """Return the pids of all other processes whose working directory is in `folder` or whose command line names it."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            with contextlib.suppress(OSError):
                state = (entry / "stat").read_text().rpartition(")")[2].split()[0]
                named = str(folder).encode() in (entry / "cmdline").read_bytes()
                if state != "Z" and (named or (entry / "cwd").readlink().is_relative_to(folder)):
                    found.append(int(entry.name))
    return found


def children_of(folder: Path, parent: int) -> list[int]:
    """Return the pids of those `processes(folder)` that are children of the process `parent`."""
    found = []
    for pid in processes(folder):
        with contextlib.suppress(OSError):  # the process has ended
            if int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]) == parent:
                found.append(pid)
    return found


def kill_all(pids: Iterable[int]) -> None:
    """Suspend and then kill processes, and wait until the kernel has released their locks."""
    pids = list(pids)
    # Suspending them first prevents the launcher from restarting workers, and the workers from removing files.
    # A process has released its files only when it is a zombie.
    for number, states in ((signal.SIGSTOP, "TtZ"), (signal.SIGKILL, "Z")):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        until(lambda states=states: all(process_state(pid) in states for pid in pids))


def job_directories() -> list[Path]:
    """Return the job directories in shared memory."""
    return [*root().glob(f"{DIRECTORY_PREFIX}*"), *root().glob(f".{DIRECTORY_PREFIX}*")]


def steps_made(rank: int, generation: int = 0) -> int:
    """Return how many steps a worker process of the only running job has taken, or 0 if there is no such process."""
    with contextlib.suppress(OSError, ValueError):
        for path in root().glob(f"{DIRECTORY_PREFIX}*"):
            view = JobMembers(ShmDirectory.open(path))
            if view.board[rank] > generation:
                return int(view.open(control_block.WorkerId(rank, generation))[control_block.PROCESS_STEPS])
    return 0


def signal_is(pid: int, state: str, number: int) -> bool:
    """Return whether a process handles, blocks or ignores a signal, for the `state` SigCgt, SigBlk or SigIgn."""
    status = dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(status[state], 16) >> (number - 1) & 1)


def pid_of(folder: Path, rank: int) -> int:
    """Return the pid of the worker with the given rank."""
    for path in folder.glob(f"**/workers/{rank}/pid"):
        return int(path.read_text())
    for pid in processes(folder):  # workers under torchrun have no pid file
        with contextlib.suppress(OSError):
            if f"\0RANK={rank}\0".encode() in b"\0" + Path(f"/proc/{pid}/environ").read_bytes():
                return pid
    raise AssertionError(f"no process of worker {rank}")
