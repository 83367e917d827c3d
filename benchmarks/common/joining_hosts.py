"""Runs torchrun, or `gosgd train --listen` and `--join`, on hosts with their own network, home and shared memory."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.network_namespaces import Network
from benchmarks.common.sleeping_optimizer import SleepingSGD
from benchmarks.common.train_command import ROOT, Settings
from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.trainers.run_files.run_directory import RunDirectory

PORT = 29500
_STEP_TIMES = "BENCHMARK_STEP_TIMES"
_PATIENCE_S = 300.0


class StepRecord:
    """Writes when it was built and when steps end to files that are named after its process; see `HostCommand`."""

    def __init__(self) -> None:
        self._file = Path(os.environ[_STEP_TIMES], str(os.getpid()))
        self._file.with_suffix(".built").write_text(str(time.monotonic()))

    def add(self) -> None:
        """Record the end of a step."""
        with self._file.open("a") as file:
            file.write(f"{time.monotonic()}\n")


class RecordingSGD(SleepingSGD):
    """`SleepingSGD` with a `StepRecord`."""

    def __init__(self, params: Iterable[Any], lr: float = 0.05, sleep_s: float = 0.1) -> None:
        super().__init__(params, lr, sleep_s)
        self._record = StepRecord()

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Make one step, sleep, and record the time."""
        loss = super().step(closure)
        self._record.add()
        return loss


def settings(hidden: list[int], steps: int, sleep_s: float, **exchange: Any) -> Settings:
    """Return a job that trains a perceptron on the digits, and needs little processor time."""
    return {
        "name": "hosts",
        "data": {"name": "digits", "batch_size": 16},
        "model": {"name": "mlp", "hidden": hidden},
        "optimizer": {"name": f"{__name__}:RecordingSGD", "lr": 0.05, "sleep_s": sleep_s},
        "exchange": {"method": "gosgd", **exchange},
        "train": {"steps": steps, "sampling": "independent"},
        "run": {"eval_every": 0, "checkpoint_every": 0},
    }


class HostCommand:
    """One `gosgd train` command on an emulated host.

    Attributes:
        started_at: on the monotonic clock, which all emulated hosts share.
    """

    def __init__(self, command: list[str], folder: Path, variables: dict[str, str]) -> None:
        self._folder = folder
        self.directory = RunDirectory(folder / "run")
        (folder / "steps").mkdir(parents=True)
        variables = os.environ | variables | {"HOME": str(folder), _STEP_TIMES: str(folder / "steps")}
        # Hosts compare the modules in their working directories. In the checkout that would be all of gosgd.
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), variables.get("PYTHONPATH")]))
        self.started_at = time.monotonic()
        with (folder / "output").open("w") as output:
            self._process = subprocess.Popen(
                [*command, f"run.dir={self.directory.path}"],
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def step_times(self) -> dict[int, list[float]]:
        """Return the times at which steps have ended, for the process id of each worker."""
        launcher = str(self._process.pid)  # it makes a step to check the optimizer
        files = [path for path in (self._folder / "steps").iterdir() if not path.suffix and path.name != launcher]
        return {int(path.name): [float(line) for line in path.read_text().split("\n")[:-1]] for path in files}

    def built_at(self, process: int) -> float:
        """Return when a worker had built its model and optimizer. Next it asks for the weights of the job."""
        return float((self._folder / "steps" / f"{process}.built").read_text())

    def steps(self) -> int:
        """Return the steps of all workers of this command."""
        return sum(map(len, self.step_times().values()))

    def wait_until(self, ready: Callable[[], object]) -> None:
        """Wait for a condition while the command runs.

        Raises:
            RuntimeError: the command has ended, or five minutes have passed.
        """
        deadline = time.monotonic() + _PATIENCE_S
        while not ready():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(self._failure())
            time.sleep(0.05)

    def wait_for_exit(self, timeout_s: float | None = _PATIENCE_S) -> None:
        """Wait until the command has ended, and raise a `RuntimeError` if it has failed."""
        if self._process.wait(timeout_s):
            raise RuntimeError(self._failure())

    def wait(self) -> dict[str, Any]:
        """Wait for the end of the job, and return the summary on this host."""
        self.wait_for_exit()
        if not self.directory.summary.exists():
            raise RuntimeError(self._failure())
        summary: dict[str, Any] = json.loads(self.directory.summary.read_text())
        return summary

    def leave(self) -> None:
        """Send SIGTERM, and wait until the command has ended."""
        self._process.terminate()
        self._process.wait(_PATIENCE_S)

    def kill(self) -> None:
        """Kill all processes of the command at once."""
        if self._process.poll() is None:
            for process in with_descendants(self._process.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
            self._process.wait()

    def _failure(self) -> str:
        said = (self._folder / "output").read_text(errors="replace")[-2000:]
        return f"the command on host {self._folder.name} has exit code {self._process.poll()}:\n{said}"


def with_descendants(process: int) -> list[int]:
    """Return a process and all that it has started."""
    found = [process]
    for path in Path(f"/proc/{process}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has ended
            found += [one for child in path.read_text().split() for one in with_descendants(int(child))]
    return found


@contextlib.contextmanager
def torchrun(net: Network, job: Settings, program: Sequence[str] = ("gosgd", "train")) -> Iterator[list[HostCommand]]:
    """Start one worker on each host, and remove the processes and files at the end."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "job.yaml").write_text(json.dumps(job))
        variables = {"GOSGD_SECRET": secrets.token_hex(32), "OMP_NUM_THREADS": "1"}
        variables |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0", "GLOO_SOCKET_IFNAME": "eth0"}
        commands = []
        for host in range(len(net.names)):
            variables["GOSGD_SHM_DIR"] = stack.enter_context(tempfile.TemporaryDirectory(dir=root()))
            command = [*net.inside(host), sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(net.names)}"]
            command += [f"--node-rank={host}", f"--master-addr={net.addresses[0]}"]
            command += ["-m", *program, str(folder / "job.yaml")]
            commands.append(HostCommand(command, folder / str(host), variables))
            stack.callback(commands[-1].kill)
        yield commands


class JoinableJob:
    """A job whose address is on the first host of a network.

    Attributes:
        memory: has a folder with the shared memory of each host.
    """

    def __init__(self, net: Network, address: str, stack: contextlib.ExitStack) -> None:
        self._net = net
        self._address = f"{address}:{PORT}"
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-")))
        self.memory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hosts-", dir=root())))
        self._secret = secrets.token_hex(32)
        self._commands = 0

    def listen(self, job: Settings, workers: int) -> HostCommand:
        """Start the job on the first host."""
        config = self._folder / "job.yaml"
        config.write_text(json.dumps(job))
        return self._start(0, str(config), "--listen", self._address, "--workers", str(workers))

    def join(self, host: int, workers: int = 1) -> HostCommand:
        """Let a host join, with a new run directory."""
        return self._start(host, "--join", self._address, "--workers", str(workers))

    def _start(self, host: int, *arguments: str) -> HostCommand:
        self._commands += 1
        memory = self.memory / str(host)
        memory.mkdir(exist_ok=True)
        command = [*self._net.inside(host), sys.executable, "-m", "gosgd", "train", *arguments]
        variables = {"GOSGD_SECRET": self._secret, "GOSGD_SHM_DIR": str(memory)}
        started = HostCommand(command, self._folder / f"{host}-{self._commands}", variables)
        self._stack.callback(started.kill)
        return started


@contextlib.contextmanager
def joinable_job(net: Network, address: str = "") -> Iterator[JoinableJob]:
    """Prepare a job, and remove its processes and files at the end. The default address is that of the first host."""
    with contextlib.ExitStack() as stack:
        yield JoinableJob(net, address or net.addresses[0], stack)
