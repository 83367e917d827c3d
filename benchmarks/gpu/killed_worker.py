"""Kills one of three GoSGD workers, which exchange weights in every step.

The other two must survive, the victim must rejoin, and all three must have learned.
"""

import os
import signal
import tempfile
import time
from collections.abc import Sequence

from benchmarks.common import command_line, report
from gosgd.launch.chaos.fault_injector import FaultInjector
from gosgd.launch.chaos.fault_schedule import Fault
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import Supervisor

_WORKERS, _VICTIM = 3, 1
_LEAST_STEPS = 200
_HIGHEST_LOSS = 1.0


class OneKill(FaultInjector):
    """Kills the victim after `seconds` of training, and stops the job once the victim is back for as long."""

    def __init__(self, seconds: float) -> None:
        super().__init__([Fault(seconds, "kill", (_VICTIM,))])
        self._seconds = seconds
        self.pids: list[set[int]] = [set() for _ in range(_WORKERS)]
        self.has_stopped_job = False

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        super().poll(workers)
        for pids, worker in zip(self.pids, workers, strict=True):
            if worker.pid is not None:
                pids.add(worker.pid)
        rejoined = self.recoveries[0].first_step if self.recoveries else None
        if self.has_stopped_job or rejoined is None or time.time() < rejoined + self._seconds:
            return
        if self.snapshots[-1].steps >= _WORKERS * _LEAST_STEPS:
            self.has_stopped_job = True
            os.kill(os.getpid(), signal.SIGTERM)  # the supervisor's handler shuts the job down gracefully


def main(arguments: list[str] | None = None) -> None:
    """Run the job, and exit with a message unless it has recovered."""
    parser = command_line.parser("gpu.killed_worker", __doc__)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--seconds", type=command_line.above_zero, default=5.0, help="before and after the restart")
    given, machine = command_line.begin(parser, arguments, seconds=2.0)
    injector = OneKill(given.seconds)
    with tempfile.TemporaryDirectory() as folder, ForkServer() as fork_server, command_line.mistakes(parser):
        overrides = ["exchange.rho=1", "train.steps=1000000", f"run.device={given.device}", f"run.dir={folder}/run"]
        plan = make_plan(read_run_config("digits", overrides, _WORKERS), "never")
        Supervisor(plan, fork_server, injector).run()
        metrics = plan.directory.read_worker_metrics().values()
    losses = [[line["loss"] for line in lines if "loss" in line][-1] for lines in metrics]
    processes = [len(pids) for pids in injector.pids]
    expected = [1 + (rank == _VICTIM) for rank in range(_WORKERS)]
    print(f"processes of each worker: {processes}, last losses: {losses}")
    report.finish(given, machine, {"processes": processes, "losses": losses})
    have_learned = all(loss is not None and loss < _HIGHEST_LOSS for loss in losses)
    if not injector.has_stopped_job or processes != expected or not have_learned:
        raise SystemExit(f"expected the processes {expected}, and losses below {_HIGHEST_LOSS:g}")


if __name__ == "__main__":
    report.run(main)
