"""The tests of `gosgd doctor` in which two processes exchange weights over each transport, and train."""

import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import nn

import gosgd
from gosgd import gossip
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.remote.nixl import Agent, check_installed
from gosgd.gossip.runtime.job import Job
from gosgd.launch.errors import RunFailedError
from gosgd.launch.worker_pool import WorkerPool
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import NEWEST_TESTED_TORCH, install_command

_TORCH_ADVICE = f"it uses private parts of torch; try pip install 'torch=={NEWEST_TESTED_TORCH}.*'"
FAILURE_ADVICE = {
    "gossip": "see shared memory above; are processes killed, or file locks forbidden there?",
    "collective": "it needs the loopback interface; unset GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME if they are set",
    "balanced_sync": _TORCH_ADVICE,
    "nixl": "only collective methods and servers will work between hosts; UCX_LOG_LEVEL=info UCX_TLS=tcp show more",
    "regularizer": _TORCH_ADVICE,
    "gosgd run": _TORCH_ADVICE,
}
"""The tests in execution order, each with the advice to show if it fails."""
WORKERS = 2
_LAYER_WIDTH = 300
_STEPS = 300
_STEP_SLEEP_S = 0.0005
_NIXL_NUMEL = 1000
_SCRIPT = """import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.full((1, 1), float(torch.distributed.get_rank()))).sum().backward()
assert model.module.weight.grad == 0.5, "DDP has not averaged the gradients 0 and 1"
"""


def run(timeout_s: float) -> Iterator[tuple[str, str, bool]]:
    """Yield (name, result, failed) for each test. A failure skips the remaining tests of the same processes."""
    failed = False
    with ExitStack() as stack:
        directories = []
        for _ in range(3):  # the gossip, collective and balanced_sync tests each need fresh shared memory
            try:
                directories.append(ShmDirectory.create(WORKERS, WORKERS))
            except UserError as error:
                yield "gossip", str(error), True
                return
            stack.callback(directories[-1].remove)
        pool = stack.enter_context(WorkerPool(WORKERS, ExchangeTester, directories))
        for test_name in FAILURE_ADVICE:
            if test_name == "gosgd run":  # it has its own processes, so an earlier failure does not affect it
                yield test_name, *_run_script(timeout_s)
            elif failed:
                yield test_name, "not tested, because the previous test failed", False
            else:
                try:
                    result = pool.call(test_name, timeout_s=timeout_s)[0]
                except RunFailedError as error:
                    result, failed = str(error), True
                yield test_name, result, failed


def _run_script(timeout_s: float) -> tuple[str, bool]:
    """Start a DDP script under `gosgd run`. Return a description of the result, and whether it failed."""
    command = [sys.executable, "-m", "gosgd", "run", f"--workers={WORKERS}", "script.py"]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "script.py").write_text(_SCRIPT)
        try:
            process = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=timeout_s)
        except subprocess.TimeoutExpired:
            return f"a DDP script did not end within {timeout_s:.0f} s", True
    if process.returncode:
        reason = " ".join(process.stderr.splitlines()[-2:]).partition("; its log")[0]  # the log has been deleted
        return reason or f"exit code {process.returncode}", True
    return "a DDP script has averaged its gradients", False


class ExchangeTester:
    """One of the two test processes. Each method runs one test and returns a description of the result."""

    def __init__(self, rank: int, directories: Sequence[ShmDirectory]) -> None:
        for fd in (1, 2):  # silence the output of native libraries
            os.dup2(os.open(os.devnull, os.O_WRONLY), fd)
        self.jobs = [Job(rank, WORKERS, rank, directory, supervised=True) for directory in directories]

    def gossip(self) -> str:
        """Test gossip over shared memory. A worker's weights are all equal, so unequal values reveal corruption."""
        model = nn.Linear(_LAYER_WIDTH, _LAYER_WIDTH).to(self.jobs[0].device())
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.zero_()
        exchange = gossip.build("gosgd", model, job=self.jobs[0], rho=1.0, compensate=False)
        exchange.start()
        vector, exchange_times = exchange.flat.vector, []
        for _ in range(_STEPS):
            vector.add_(1.0)
            start_time = time.perf_counter()
            exchange.step()
            exchange_times.append(time.perf_counter() - start_time)
            if vector.min() != vector.max():
                raise RuntimeError("a message was corrupted")
            time.sleep(_STEP_SLEEP_S)
        is_last_worker = exchange.departure.leave()
        mass_audit = audit(exchange.transport, WORKERS) if is_last_worker else None
        num_received = int(exchange.stats()["received"] or 0)
        exchange.departure.release(is_last_worker)
        if mass_audit is not None and (mass_audit.total != TOTAL_MASS or mass_audit.lost):
            raise RuntimeError(
                f"the push-sum weights add up to {mass_audit.total / TOTAL_MASS:g}, of which"
                f" {mass_audit.lost / TOTAL_MASS:g} was lost; expected a sum of 1 with nothing lost"
            )
        if not num_received:
            raise RuntimeError(f"a test worker received no gossip message in {_STEPS} steps")
        return (
            f"through shared memory: {num_received} messages of {size(vector.numel() * vector.element_size())} in"
            f" {_STEPS} steps ({vector.device.type}), all intact, mass balanced, median exchange"
            f" {format_duration(statistics.median(exchange_times))}"
        )

    def collective(self) -> str:
        """Average the two workers' weights once with `torch.distributed`, and check the result."""
        exchange = gossip.build(
            "persyn", nn.Linear(_LAYER_WIDTH, _LAYER_WIDTH).to(self.jobs[1].device()), job=self.jobs[1], tau=1
        )
        exchange.start()
        exchange.flat.vector.fill_(float(self.jobs[1].rank))
        start_time = time.perf_counter()
        exchange.step()
        seconds = time.perf_counter() - start_time
        mean, backend = float(exchange.flat.vector.mean()), torch.distributed.get_backend()
        exchange.close()
        if mean != 0.5:
            raise RuntimeError(f"averaging the test values 0 and 1 over {backend} gave {mean}, expected 0.5")
        return f"torch.distributed: one average over {backend} in {format_duration(seconds)}"

    def balanced_sync(self) -> str:
        """Split a batch unevenly between the workers, and check the gradient that `BalancedSync` all-reduces."""
        job = self.jobs[2]
        model = nn.Linear(1, 1, bias=False).to(job.device())
        inputs = torch.arange(1.0, 5.0, device=job.device()).unsqueeze(1)
        with gossip.BalancedSync(model, job=job, split=[3, 1]) as exchange:
            exchange.compute_gradient(lambda part: model(inputs[part.samples]).sum().backward(), len(inputs))
        assert model.weight.grad is not None
        if (gradient := float(model.weight.grad)) != 10:
            raise RuntimeError(f"summing the test gradients 1, 2, 3 and 4 across workers gave {gradient}, expected 10")
        return f"one batch in parts of 3 and 1 ({inputs.device.type}), gradient exact"

    def regularizer(self) -> str:
        """Train a few steps on SHADE's penalty alone, and check that it reaches the weights."""
        device = self.jobs[0].device()
        model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2)).to(device)
        shade, optimizer = gosgd.regularizers.Shade(model), torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randn(16, 4, device=device))
            shade(torch.arange(16, device=device) % 2).backward()
            optimizer.step()
        if not 0 < (norm := float(nn.utils.clip_grad_norm_(model.parameters(), 1.0))) < math.inf:
            raise RuntimeError(f"SHADE's gradient has the norm {norm}, expected a finite number above 0")
        return f"3 steps with SHADE ({device.type})"

    def nixl(self) -> str:
        """Read a tensor from the other process over NIXL, and check its contents."""
        try:
            check_installed()
        except ValueError:
            return f"between hosts: nixl is not installed (optional), {install_command('cluster')}"
        rank, store = self.jobs[0].rank, self.jobs[0].store("nixl")
        agent = Agent(f"doctor-{rank}")
        send_buffer, recv_buffer = torch.full((_NIXL_NUMEL,), float(rank)), torch.full((_NIXL_NUMEL,), -1.0)
        agent.register(send_buffer, recv_buffer)
        store.set(f"address/{rank}", str(send_buffer.data_ptr()))
        store.set(f"metadata/{rank}", agent.metadata().hex())
        peer_name = agent.connect(bytes.fromhex(store.get(f"metadata/{1 - rank}").decode()))
        start_time = time.perf_counter()
        handle: Any = agent.read(peer_name, recv_buffer, int(store.get(f"address/{1 - rank}")), 4 * _NIXL_NUMEL)
        while not agent.finished(handle):
            agent.messages()  # keep polling, or UCX makes no progress on the peer's read
        seconds = time.perf_counter() - start_time
        agent.release(handle)
        store.set(f"done/{rank}", "")
        while not store.check([f"done/{1 - rank}"]):
            agent.messages()
        if not bool((recv_buffer == 1 - rank).all()):
            raise RuntimeError("the test tensor was corrupted in the transfer over NIXL")
        return f"between hosts: read {size(4 * _NIXL_NUMEL)} over NIXL (UCX) in {format_duration(seconds)}"
