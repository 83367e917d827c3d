"""Sixteen workers with kills, stops and simultaneous losses, compared with an undisturbed job.

A local step is one SGD step on digits and a fixed sleep, so that the other workers do not profit from free processor
time. Both jobs run at the same time with launcher, restarts and evaluations. Afterwards the job is trained without
sleep with other seeds; the accuracy of the disturbed job should lie in their range.
"""

import json
import multiprocessing
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report, train_command
from gosgd.configs import load
from gosgd.launch.chaos.comparison import with_run_overrides
from gosgd.launch.chaos.fault_injector import FaultInjector
from gosgd.launch.chaos.fault_schedule import Fault, FaultRates
from gosgd.launch.chaos.plot import draw
from gosgd.launch.chaos.results import JobRecord, compare_runs, format_results
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.supervisor import Supervisor
from gosgd.trainers.config import RunConfig

WORKERS = 16
MINUTES = 30.0
STEP_S = 0.1
RHO = 0.4
KILLS = 40
STOPS = 15
LOSSES = 7
STOP_S = 5.0
LOST_AT_ONCE = 3
SEEDS = 4
DISTURBED_SHARE = 0.95
"""Fraction of the time with faults; the rest shows the recovery from the last ones."""


def settings(seed: int, sleep_s: float, steps: int) -> dict[str, Any]:
    """Configuration of the job."""
    return {
        "name": "faults",
        "seed": seed,
        "data": {"name": "digits", "batch_size": 16},
        "model": {"name": "mlp", "hidden": [64]},
        "optimizer": {"name": "benchmarks.common.sleeping_optimizer:SleepingSGD", "lr": 0.02, "sleep_s": sleep_s},
        "exchange": {"method": "gosgd", "rho": RHO},
        "train": {"steps": steps, "sampling": "independent"},
        "run": {"log_every": 10, "eval_every": 100, "checkpoint_every": 0, "tensorboard": False},
    }


def run_one(name: str, folder: Path, workers: int, steps: int, sleep_s: float, schedule: list[Fault]) -> JobRecord:
    """Run a job with this process as its launcher."""
    config = folder / f"{name}.yaml"
    config.write_text(
        json.dumps(settings(0, sleep_s, steps) | {"run": settings(0, 0, 1)["run"] | {"workers": workers}})
    )
    injector = FaultInjector(schedule)
    with ForkServer() as fork_server:
        plan = make_plan(with_run_overrides(load(str(config), [], RunConfig), steps, folder / name), "never")
        code = Supervisor(plan, fork_server, injector).run()
    if code:
        raise RuntimeError(f"the {name} job ended with code {code}")
    return JobRecord.of(plan.directory, injector, workers)


def measure(
    folder: Path, workers: int, seconds: float, sleep_s: float, counts: tuple[int, int, int], seeds: int, seed: int
) -> tuple[JobRecord, JobRecord, dict[str, Any]]:
    """Run both jobs at the same time, then the other seeds."""
    disturbed_s = DISTURBED_SHARE * seconds
    kills, stops, losses = (disturbed_s / count if count else 0.0 for count in counts)
    rates = FaultRates(kills, stops, STOP_S, several_every=losses, several=LOST_AT_ONCE, again=0.1, seed=seed)
    schedule = rates.schedule(workers, disturbed_s)
    steps = round(seconds / (1.02 * sleep_s))
    report.progress(f"{workers} workers, {steps} steps of {sleep_s} s, {len(schedule)} faults in {disturbed_s:.0f} s")
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        jobs = [
            pool.submit(run_one, name, folder, workers, steps, sleep_s, faults)
            for name, faults in (("undisturbed", []), ("disturbed", schedule))
        ]
        try:
            undisturbed, disturbed = (job.result() for job in jobs)
        except BaseException:
            for process in multiprocessing.active_children():
                process.terminate()  # otherwise the pool waits until the other job has ended
            raise
    found = compare_runs(undisturbed, disturbed)
    found["scheduled"] = len(schedule)
    found["steps_of_sleep_alone"] = workers * found["seconds"] / sleep_s
    found["accuracy_of_seeds"] = []
    for other in range(1, seeds + 1):
        report.progress(f"seed {other}")
        summary = train_command.train(settings(other, 0.0, steps), workers, folder / f"seed-{other}")
        found["accuracy_of_seeds"].append(summary["accuracy"])
    return undisturbed, disturbed, found


def show(found: dict[str, Any]) -> None:
    """Print the accuracies."""
    seeds = [*found["accuracy_of_seeds"], found["figures_undisturbed"]["accuracy"]]
    print(f"accuracy undisturbed and of other seeds: {', '.join(f'{value:.2%}' for value in seeds)}")
    print(f"steps over those of sleep alone: {found['steps'] / found['steps_of_sleep_alone']:.2%}\n")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.disturbed_job", __doc__)
    parser.add_argument("--workers", type=command_line.whole(2), default=WORKERS)
    parser.add_argument("--minutes", type=command_line.above_zero, default=MINUTES)
    parser.add_argument(
        "--step", type=command_line.above_zero, default=STEP_S, metavar="S", help="sleep in seconds per local step"
    )
    parser.add_argument(
        "--seeds", type=command_line.whole(0), default=SEEDS, help="other seeds of the job without sleep (%(default)s)"
    )
    parser.add_argument("--seed", type=command_line.whole(0), default=0, help="seed of the fault schedule")
    parser.add_argument("--plot", type=command_line.output, metavar="FILE.png", help="plot the throughput over time")
    given, found = command_line.begin(parser, arguments, workers=3, minutes=0.15, step=0.02, seeds=1)
    counts = (1, 1, 0) if given.quick else (KILLS, STOPS, LOSSES)
    with tempfile.TemporaryDirectory(prefix="gosgd-faults-") as folder:
        undisturbed, disturbed, results = measure(
            Path(folder), given.workers, 60 * given.minutes, given.step, counts, given.seeds, given.seed
        )
        print(format_results(results, Path("-")))
        if given.plot is not None:
            draw(given.plot, undisturbed, disturbed, results)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
