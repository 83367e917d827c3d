"""Runs a trial in real time, with real launchers, kills and links. Only the GPU is replaced, by a sleep."""

import contextlib
import multiprocessing
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from benchmarks.common import network_namespaces
from benchmarks.common.torchft_job import LOOPBACK, TorchftJob, free_port
from benchmarks.headline import rewritten, train
from benchmarks.headline.trial import KILL_S, Outcome, Trial
from benchmarks.scripts import jobs, launchers
from gosgd.gossip.communication.membership import shm_directory
from gosgd.gossip.communication.store.signed_records import SECRET_ENV
from gosgd.gossip.methods.balanced_sync.split import divide
from gosgd.launch.supervisor.fork_server import START_METHOD_ENV

_POLL_S = 0.02
_PATIENCE_S = 180.0
"""Longest time without a step."""
_QUEUE_STEPS = 3
"""Longest wait of a packet for the link."""
_CHECKPOINT_STEPS = 5
_TORCHFT = ("torchft", "diloco")


class _Job:
    """The processes of a trial: one launcher for each host, or the workers of torchft, which has no launcher."""

    def __init__(self, trial: Trial, folder: Path, stack: contextlib.ExitStack) -> None:
        self._trial, self._folder, self._stack = trial, folder, stack
        self._port = free_port()
        self._network = self._make_link() if trial.conditions.link else None
        self._addresses = self._network.addresses if self._network else trial.workers * [LOOPBACK]
        sample_s = [slowness * trial.step_s / train.BATCH for slowness in trial.conditions.slowness]
        self._environment = jobs.environment(jobs.Launcher([]), jobs.Pace(trial.steps, "Embedding", sample_s), folder)
        self._environment["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[2])
        self._environment |= {
            SECRET_ENV: secrets.token_hex(32),
            "GLOO_SOCKET_IFNAME": "eth0" if self._network else "lo",
        }
        self._environment[START_METHOD_ENV] = "spawn"  # as on a GPU, where a restart cannot be a fork
        if trial.engine == "torchrun" and trial.conditions.kills:
            # Otherwise its restarted workers read the addresses of their predecessors, and fail.
            self._environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        if self._network:
            self._environment |= {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
        if trial.engine in _TORCHFT:
            self._start_lighthouse()
        count = trial.workers if self._network or trial.engine in _TORCHFT else 1
        self.processes = [self._start(index) for index in range(count)]

    def _make_link(self) -> network_namespaces.Network:
        trial = self._trial
        assert trial.conditions.link is not None
        network = self._stack.enter_context(network_namespaces.network(trial.workers))
        weight_bits = 8 * sum(parameter.nbytes for parameter in train.Gpt().parameters())
        for host in range(trial.workers):
            mbits_per_s = trial.conditions.link * weight_bits / trial.step_s / 1e6
            network.limit(host, mbits_per_s, queue_ms=1e3 * _QUEUE_STEPS * trial.step_s)
        return network

    def _start_lighthouse(self) -> None:
        trial = self._trial
        job = rewritten.torchft_job(trial.engine, trial.workers, self._port, trial.step_s, self._addresses[0])
        arguments = job, self._network and self._network.names[0], self._folder
        server = multiprocessing.get_context("fork").Process(target=_serve, args=arguments)
        server.start()
        self._stack.callback(server.join)
        self._stack.callback(server.kill)

    def _launcher(self, host: int) -> list[str]:
        trial = self._trial
        is_ours = trial.engine == "gosgd"
        if not self._network:
            words = launchers.gosgd_run(trial.workers) if is_ours else launchers.torchrun(trial.workers)
        else:
            words = ["gosgd", "run"] if is_ours else ["torch.distributed.run"]
            words += [f"--nnodes={trial.workers}", "--nproc-per-node=1", f"--node-rank={host}"]
            words += [f"--master-addr={self._addresses[0]}", f"--master-port={self._port}"]
        return words + ["--max-restarts=100"] * trial.conditions.kills + trial.options.split()

    def _script(self) -> list[str]:
        trial = self._trial
        words = [f"--steps={trial.steps}", f"--lr={trial.lr}"]
        if trial.engine not in rewritten.ENGINES:
            return [train.__file__, *words] + [f"--checkpoint-every={_CHECKPOINT_STEPS}"] * trial.conditions.kills
        parts = divide(trial.workers * train.BATCH, trial.conditions.slowness)
        words += [*trial.options.split(), f"--step-s={trial.step_s}", "--parts", *map(str, parts)]
        return [rewritten.__file__, trial.engine, *words]

    def _start(self, index: int, words: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        memory = self._stack.enter_context(tempfile.TemporaryDirectory(dir=shm_directory.root()))
        variables = self._environment | {shm_directory.SHM_DIR_ENV: memory}
        if self._trial.engine in _TORCHFT:
            command = [*self._script(), f"--address={self._addresses[index]}", *words]
            variables |= {"RANK": str(index), "WORLD_SIZE": str(self._trial.workers)}
            variables |= {"MASTER_ADDR": self._addresses[0], "MASTER_PORT": str(self._port)}
        else:
            command = ["-m", *self._launcher(index), *self._script()]
        command = [*(self._network.inside(index) if self._network else []), sys.executable, *command]
        with (self._folder / "output.txt").open("a") as output:
            process = subprocess.Popen(command, cwd=self._folder, env=variables, stdout=output, stderr=output)
        self._stack.callback(jobs.end, process)
        return process

    def kill(self, rank: int) -> bool:
        """Kill a worker, unless it has made no step since its restart."""
        newest = max(self._folder.glob(f"steps/{rank}-*.jsonl"), key=lambda path: path.stat().st_mtime)
        try:
            os.kill(int(newest.stem.partition("-")[2]), signal.SIGKILL)
        except ProcessLookupError:
            return False
        if self._trial.engine in _TORCHFT:
            self.processes[rank].wait()
            self.processes[rank] = self._start(rank, ["--restarted"])
        return True


def _serve(job: TorchftJob, namespace: str | None, folder: Path) -> None:
    with (folder / "lighthouse.txt").open("w") as output:
        os.dup2(output.fileno(), 2)
    if namespace:
        network_namespaces.move_to(namespace)
    job.serve_lighthouse()


def _watch(trial: Trial, job: _Job, folder: Path) -> tuple[float, int]:
    """Kill workers as the scenario says. Return the time from the first step to the saved model, and the kills."""

    def failure() -> RuntimeError:
        return RuntimeError(f"{trial} has failed:\n{(folder / 'output.txt').read_text()[-5000:]}")

    began, kills, started = None, 0, time.time()
    while not (folder / "model.pt").exists():
        written = [path.stat().st_mtime for path in folder.glob("steps/*.jsonl")]
        if time.time() > max(written, default=started) + _PATIENCE_S or any(one.poll() for one in job.processes):
            raise failure()
        if began is None and len(jobs.recorded_steps(folder)) == trial.workers:
            began = _first_step(folder)
        if began and trial.conditions.kills and time.monotonic() > began + (kills + 1) * KILL_S:
            kills += job.kill(kills % trial.workers)
        time.sleep(_POLL_S)
    seconds = time.monotonic() - _first_step(folder)
    # A restarted worker of torchft would wait for the others for ever.
    if trial.engine not in _TORCHFT and any(one.wait(_PATIENCE_S) for one in job.processes):
        raise failure()
    return seconds, kills


def _first_step(folder: Path) -> float:
    """Return the end of the first step. Engines send the first weights before it or in it, which does not count."""
    return min(processes[0][0]["ended"] for processes in jobs.recorded_steps(folder).values())


@torch.no_grad()
def _held_out_loss(path: Path) -> float:
    model = train.Gpt()
    model.load_state_dict(torch.load(path))
    return float(train.loss_of(model, train.HELD_OUT.unfold(0, train.CONTEXT + 1, train.CONTEXT)))


def run(trial: Trial, folder: Path) -> Outcome:
    """Run a trial in a new folder, which keeps its output.

    Raises:
        RuntimeError: the job has failed or hangs.
    """
    (folder / "steps").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        seconds, kills = _watch(trial, _Job(trial, folder, stack), folder)
    return Outcome(_held_out_loss(folder / "model.pt"), seconds, kills)
