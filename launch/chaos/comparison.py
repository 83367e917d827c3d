"""`gosgd chaos`: runs a job without and with faults and compares them."""

import argparse
import contextlib
import dataclasses
import importlib.util
import io
import json
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs import LoadedConfig
from gosgd.configs.loader import with_values
from gosgd.gossip.methods import METHODS
from gosgd.launch.chaos.fault_injector import FaultInjector
from gosgd.launch.chaos.fault_schedule import FaultRates
from gosgd.launch.chaos.results import JobRecord, compare_runs, format_results
from gosgd.launch.errors import DONE, FAILED, RunFailedError, print_message
from gosgd.launch.jobs.load_config import load_method_traits, read_run_config
from gosgd.launch.jobs.yaml_plan import YamlPlan, make_plan
from gosgd.launch.output import remove_on_write_error
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import Supervisor
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_FAULT_PHASE_FRACTION = 0.9
"""Fraction of the run during which faults are injected. The remainder shows whether the workers recover."""
_UNLIMITED_COUNT = 1_000_000


def run(args: argparse.Namespace) -> int:
    """Measure the job's speed, run it without and with faults, and report the comparison."""
    with ForkServer() as fork_server:
        return _run(args, fork_server)


def _run(args: argparse.Namespace, fork_server: ForkServer) -> int:
    job_config = read_run_config(args.config, args.overrides, args.workers)
    _check_arguments(args, job_config)
    out_dir = Path(args.out).expanduser() if args.out else Path("runs") / f"{job_config.config.name}-chaos"
    if out_dir.exists() and any(out_dir.iterdir()):
        raise UserError(f"--out: got {out_dir}, which is not empty; expected a new directory")
    steps = _estimate_steps(job_config, args.duration, fork_server) if args.steps is None else args.steps
    print_message(
        f"running the job twice, first without faults and then with them; each run takes {steps:,} steps per worker"
        f" (about {args.duration:.0f} s)"
    )
    rate_fields = {field.name for field in dataclasses.fields(FaultRates)}
    rates = FaultRates(**{name: value for name, value in vars(args).items() if name in rate_fields})
    schedule = rates.schedule(job_config.config.run.workers, _FAULT_PHASE_FRACTION * args.duration)
    records = {}
    for name, faults in (("undisturbed", []), ("disturbed", schedule)):
        plan = make_plan(with_run_overrides(job_config, steps, out_dir / name), "never")
        injector = FaultInjector(faults, last=bool(faults), seed=args.seed)
        supervisor = Supervisor(plan, fork_server, injector)
        exit_code = supervisor.run()
        if supervisor.interrupted:  # SIGTERM can end the job with exit code 0, so check for a signal separately
            return 128 + supervisor.interrupted
        if exit_code != DONE:
            return exit_code
        summary = plan.directory.read_summary()
        if summary is None or summary["interrupted"]:
            raise RunFailedError(
                f"the {name} run was stopped before its end, so the runs cannot be compared (run directory"
                f" {plan.directory.path})"
            )
        if injector.began is None:
            raise RunFailedError(
                "the job ended before every worker had taken a step, so there is nothing to compare; raise --steps"
            )
        records[name] = JobRecord.of(plan.directory, injector, plan.workers)
        print_message(f"{name}: done, {len(injector.recoveries)} processes killed")
    if min(record.training_seconds() for record in records.values()) < 1:
        raise RunFailedError("a run trained for less than a second, which is too short for a comparison; raise --steps")
    results = compare_runs(records["undisturbed"], records["disturbed"]) | {"rates": dataclasses.asdict(rates)}
    print(format_results(results, out_dir))
    with remove_on_write_error(out_dir / "chaos.json"):
        (out_dir / "chaos.json").write_text(json.dumps(results, indent=1) + "\n")
    if importlib.util.find_spec("matplotlib"):
        from gosgd.launch.chaos.plot import draw

        with remove_on_write_error(out_dir / "chaos.png"):
            draw(out_dir / "chaos.png", records["undisturbed"], records["disturbed"], results)
    return DONE if results["ledger_balanced"] is not False else FAILED


def _check_arguments(args: argparse.Namespace, job_config: LoadedConfig[RunConfig]) -> None:
    if args.duration < 1:
        raise UserError(f"--duration: got {args.duration:g} s, expected at least 1 s")
    if not any((args.kill_every, args.stop_every, args.several_every, args.partition_every)):
        raise UserError(
            "got no faults, expected at least one of --kill-every, --stop-every, --several-every, --partition-every"
        )
    for name in ("steps", "several"):
        if (count := getattr(args, name)) is not None and count < 1:
            raise UserError(f"--{name}: got {count}, expected at least 1")
    workers = job_config.config.run.workers
    if workers < 2:
        raise UserError(
            f"got {workers} worker, expected at least 2, so that a worker survives each fault; pass --workers 4, for"
            " example"
        )
    if args.several_every and args.several >= workers:
        raise UserError(f"--several: got {args.several}, expected fewer than the {workers} workers")
    if args.partition_every and not load_method_traits(job_config).survives_any_loss:
        raise UserError(
            f"--partition-every: got exchange.method {job_config.config.exchange.method}, expected"
            f" {METHODS.listed(lambda traits: traits.survives_any_loss)}: no other method supports simulated"
            " network partitions"
        )


def with_run_overrides(
    loaded: LoadedConfig[RunConfig], steps: int, folder: Path, restarts: int = _UNLIMITED_COUNT
) -> LoadedConfig[RunConfig]:
    """Return the configuration with the given step count, run directory and restart limit (default: unlimited)."""
    run_options = {"run.workers": loaded.config.run.workers, "run.dir": str(folder), "run.restarts": restarts}
    return with_values(loaded, {"train.steps": steps, "train.epochs": None, **run_options})


class _SpeedProbe(FaultInjector):
    """Measures the steps per second of a worker, then ends the job."""

    def __init__(self, measure_s: float) -> None:
        super().__init__([])
        self._measure_s = measure_s
        self.rate = 0.0

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        super().poll(workers)
        snapshots = [snapshot for snapshot in self.snapshots if self.began is not None and snapshot.time >= self.began]
        if snapshots and not self.rate and (seconds := snapshots[-1].time - snapshots[0].time) >= self._measure_s:
            self.rate = (snapshots[-1].steps - snapshots[0].steps) / seconds / len(workers)
            os.kill(os.getpid(), signal.SIGTERM)  # triggers this process's handler for a graceful job shutdown


def _estimate_steps(job_config: LoadedConfig[RunConfig], duration_s: float, fork_server: ForkServer) -> int:
    """Run the job briefly to estimate how many steps a worker takes in `duration_s` without faults."""
    measure_s = min(10.0, max(2.0, 0.1 * duration_s))
    print_message(f"measuring the speed of the job for {measure_s:.0f} s")
    with tempfile.TemporaryDirectory(prefix="gosgd-pace-") as folder:
        probe_config = with_run_overrides(
            job_config, _UNLIMITED_COUNT * 1000, Path(folder) / "run", job_config.config.run.restarts
        )
        plan: YamlPlan = make_plan(probe_config, "never")
        probe = _SpeedProbe(measure_s)
        supervisor = Supervisor(plan, fork_server, probe)
        stderr_buffer = io.StringIO()
        try:
            with contextlib.redirect_stderr(stderr_buffer):
                supervisor.run()
        except RunFailedError:
            sys.stderr.write(stderr_buffer.getvalue())  # show the worker's error before its log is deleted
            raise
    if not probe.rate:
        print_message("interrupted")
        sys.exit(128 + supervisor.interrupted)
    return max(1, round(probe.rate * duration_s))
