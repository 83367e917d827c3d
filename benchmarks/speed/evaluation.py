"""Time of an evaluation with several synchronous workers relative to one, and its share of the time in the recipes."""

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.common import command_line, report
from gosgd.configs import load
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.worker_pool import WorkerPool
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.trainer import Trainer

_CLOCKS = {"wall-clock": time.perf_counter, "CPU": time.process_time}


class TimedWorker:
    """A worker of the trainer that takes steps and evaluates on command."""

    def __init__(self, rank: int, job: ShmDirectory, folder: Path) -> None:
        directory = RunDirectory(folder)
        run = load(directory.resolved, [], RunConfig).config
        runner = Runner(run, directory, Job(rank, job.founders, rank, job, supervised=True))
        self.run, self.trainer = run, Trainer(runner.worker, run, runner.components)
        self._steps = runner.worker.steps()
        next(self._steps)
        self.trainer.step()
        next(self._steps)
        assert runner.loop is not None and runner.loop.services is not None
        self.services, self.exchange = runner.loop.services, runner.loop.services.exchange

    def time_evaluation(self) -> dict[str, float]:
        """Return the seconds of one evaluation by each clock, from publishing the weights to writing the metrics."""
        began = {name: clock() for name, clock in _CLOCKS.items()}
        self.services._evaluation.begin(self.exchange.counter.job_step)
        self.services._evaluation.poll()
        return {name: clock() - began[name] for name, clock in _CLOCKS.items()}

    def evaluation_share(self, steps: int) -> float:
        """Return the fraction of its CPU time that this worker would spend in evaluations."""
        began = time.process_time()
        for _ in range(steps):
            self.trainer.step()
        training = (time.process_time() - began) / steps * self.run.run.eval_every
        evaluation = self.time_evaluation()["CPU"]
        return evaluation / (evaluation + training)

    def close(self) -> None:
        self.exchange.close()


@contextlib.contextmanager
def started(recipe: str, overrides: Sequence[str], workers: int, data_root: Path) -> Iterator[WorkerPool]:
    """Start the workers of a recipe on the CPU."""
    overrides = [*overrides, f"run.workers={workers}", "run.tensorboard=false", "run.device=cpu"]
    if "root" in load(recipe, [], RunConfig).data["data"]:
        overrides.append(f"data.root={data_root}")
    loaded = load(recipe, overrides, RunConfig)
    datasets.build(loaded.config.data)  # reports missing files
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        directory = RunDirectory(Path(folder, "run"))
        directory.prepare(loaded, workers)
        stack.callback(directory.release)
        job = ShmDirectory.create(workers, workers)
        stack.callback(job.remove)
        with WorkerPool(workers, TimedWorker, job, directory.path) as pool:
            pool.call("time_evaluation")  # warm-up
            yield pool
            pool.call("close")


def relative_times(recipe: str, exchange: str, workers: int, rounds: int, data_root: Path) -> dict[str, list[float]]:
    """Return the time of the slowest worker divided by that of a single one, in alternating pairs, by each clock."""
    overrides = [f"exchange={exchange}"]
    ratios: dict[str, list[float]] = {name: [] for name in _CLOCKS}
    with started(recipe, overrides, 1, data_root) as one, started(recipe, overrides, workers, data_root) as several:
        for _ in range(rounds):
            (alone,), together = one.call("time_evaluation"), several.call("time_evaluation")
            for name, found in ratios.items():
                found.append(max(seconds[name] for seconds in together) / alone[name])
    return ratios


def main(arguments: list[str] | None = None) -> None:
    """Measure and print the tables."""
    parser = command_line.parser("speed.evaluation", __doc__)
    parser.add_argument("--recipes", default="cifar10,mnist,digits,gpt", help="the first one is also sharded")
    parser.add_argument("--exchange", default="{method: persyn, tau: 10}", help="a synchronous method")
    parser.add_argument("--workers", type=command_line.whole(2), default=2, help="that share an evaluation")
    parser.add_argument("--rounds", type=command_line.COUNT, default=5, help="of each measurement")
    parser.add_argument("--data-root", type=Path, default=Path("data"), help="folder of the data sets")
    given, machine = command_line.begin(parser, arguments, recipes="digits", rounds=2)
    recipes = given.recipes.split(",")
    shares = {}
    with command_line.mistakes(parser):
        ratios = relative_times(recipes[0], given.exchange, given.workers, given.rounds, given.data_root)
        for recipe in recipes:
            with started(recipe, [], 1, given.data_root) as pool:
                shares[recipe] = [pool.call("evaluation_share", 10)[0] for _ in range(given.rounds)]
    tables = {("time", f"{given.workers} workers / 1"): ratios, ("recipe", "share of evaluation"): shares}
    for header, rows in tables.items():
        print(report.table(header, [[name, report.spread(values).text()] for name, values in rows.items()]))
    report.finish(given, machine, {"relative_time": ratios, "evaluation_share": shares})


if __name__ == "__main__":
    report.run(main)
