"""Runs the training workers of `gosgd train`, each in its own process so that tests can send it signals."""

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from support.remote_objects import Handle, answers, in_new_process, reaped

from gosgd.configs import load
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.trainer import Trainer


class TrainWorker:
    """One training worker of a run.

    Args:
        path: run directory.
        resume: whether to continue from checkpoints.
        pause_s: time to sleep in every local step.
    """

    def __init__(self, path: str, resume: bool, pause_s: float) -> None:
        directory = RunDirectory(path)
        run = load(directory.resolved, [], RunConfig).config
        step = Trainer.step

        def slowly(trainer: Trainer) -> None:
            time.sleep(pause_s)
            step(trainer)

        Trainer.step = slowly  # type: ignore[method-assign]
        self.worker = Runner(run, directory, Job.from_environment(), resume)

    def work(self) -> tuple[int, bytes]:
        """Train; return the final step and weights."""
        self.worker.work()
        return self.worker.steps, self.worker.loop.exchange.flat.vector.cpu().numpy().tobytes()


def train(
    source: Path,
    folder: Path,
    workers: int,
    *overrides: str,
    resume: bool = False,
    pause_s: float = 0.0,
    meanwhile: Callable[[list[Handle], Callable[[int], int]], None] = lambda handles, steps: None,
) -> list[Any]:
    """Run a job, and return the result of `TrainWorker.work` for each worker.

    Args:
        meanwhile: called during training with the workers' handles and a function that returns a rank's step count.
    """
    loaded = load(source, [*overrides, f"run.workers={workers}"], RunConfig)
    directory = RunDirectory(folder)
    directory.check(resume)
    directory.prepare(loaded, workers)
    job = ShmDirectory.create(workers, workers)
    try:
        with reaped([]) as handles:
            for rank in range(workers):
                environment = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(workers)}
                make = partial(TrainWorker, str(folder), resume, pause_s)
                handles.append(in_new_process(make, GOSGD_JOB=str(job.path), **environment))
            answers(handles)
            for handle in handles:
                handle.begin("work")
            meanwhile(handles, partial(_process_steps, job))
            return answers(handles)
    finally:
        job.remove()
        directory.release()


def _process_steps(job: ShmDirectory, rank: int) -> int:
    with contextlib.closing(JobMembers(job)) as view:  # a view would remember that the worker had not appeared yet
        return int(view.open(WorkerId(rank, 0))[control_block.PROCESS_STEPS])


def last_steps(folder: Path, workers: Sequence[int]) -> list[int]:
    """Return the step of each worker's newest checkpoint."""
    names = [sorted((folder / "checkpoints" / f"worker-{worker}").iterdir())[-1].stem for worker in workers]
    return [int(name.removeprefix("step-")) for name in names]
