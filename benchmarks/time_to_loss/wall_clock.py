"""Time the jobs of wall_clock.yaml under torchrun on hosts with limited links, from the launch until all have exited.

Needs root, `ip`, `tc` and torchft. docs/results/language_model.md has the results and the method.
"""

import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.joining_hosts import torchrun
from benchmarks.common.torchft_job import require_torchft
from benchmarks.simulation.automatic_rate import slow_links
from benchmarks.simulation.jobs import train
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.supervisor.fork_server import START_METHOD_ENV
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

STUDY = Path(__file__).with_suffix(".yaml")
TORCHFT = "torchft"
_PACED_SHARE = 0.95
"""The share of `simulate.step_time` for the forward and backward pass. Muon's update takes the rest."""
_QUICK_JOBS = {STUDY.stem: "variant=GoSGD", "stragglers": "simulate.bandwidth=5Mbit/s"}
_QUICK = ["seed=0", "run.workers=2", "model.width=16", "train.steps=8", "optimizer.schedule.warmup=0"]


def on_hosts(run: RunConfig, with_torchft: bool) -> dict[str, Any]:
    """Train on the cluster that the section `simulate` describes, but in real time."""
    assert run.simulate and run.run.workers
    step_s, bytes_per_s = run.simulate.step_time, run.simulate.bytes_per_s
    other_keys = run.simulate.model_dump(exclude_defaults=True).keys() - {"step_time", "jitter", "bandwidth", "latency"}
    if other_keys or not isinstance(step_s, float) or not isinstance(bytes_per_s, float):
        raise UserError(f"simulate: got {run.simulate}, expected only one step_time, jitter, bandwidth and latency")
    job: dict[str, Any] = run.model_dump(mode="json") | {"simulate": None}
    job["run"]["device"] = "cpu"  # workers on GPUs are spawned, and would not be paced
    trainer = [f"{__package__}.torchft_worker"] if with_torchft else ["gosgd", "train"]
    pace = f"{_PACED_SHARE * step_s},{run.simulate.jitter},{run.seed},{run.train.grad_accum_steps}"
    program = [f"{__package__}.paced", pace, *trainer]
    links = slow_links(run.run.workers, 8e-6 * bytes_per_s, round_trip_ms=2e3 * run.simulate.latency_s)
    with links as network, torchrun(network, job, program) as hosts:
        for host in hosts:
            host.wait_for_exit(timeout_s=None)
        seconds = time.monotonic() - hosts[0].started_at
        summary = hosts[0].wait()
        counter = ["cat", "/sys/class/net/eth0/statistics/tx_bytes"]
        counted = [int(subprocess.check_output([*network.inside(host), *counter])) for host in range(len(hosts))]
    return {
        "round_trip_ms": 2e3 * run.simulate.latency_s,
        "loss": summary["loss"],
        "seconds": seconds,
        "training_seconds": summary["seconds"],
        "sent_bytes": summary.get("sent_bytes_per_worker"),
        "interface_bytes": sum(counted) / len(counted),
    }


def simulated(run: RunConfig) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        summary = train(run.model_dump(mode="json"), Path(folder, "run")).summary
    return {"simulated_loss": summary["loss"], "simulated_sent_bytes": summary["sent_bytes_per_worker"]}


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("time_to_loss.wall_clock", __doc__)
    command.add_argument("--text", type=Path, required=True, help="the training text")
    command.add_argument("--sweep", choices=_QUICK_JOBS, default=STUDY.stem, help="the file of jobs")
    command.add_argument("--simulate", action="store_true", help="also run each job in simulated time")
    command.add_argument("overrides", nargs="*", metavar="KEY=VALUES", help="as for gosgd sweep, such as variant=GoSGD")
    args, machine = command_line.begin(command, arguments)
    if reason := network_namespaces.why_none():
        command.error(reason)
    if os.getenv(START_METHOD_ENV) == "spawn":
        command.error(f"got {START_METHOD_ENV}=spawn, expected forked workers, which inherit the pacing; unset it")
    if not args.text.exists():
        command.error(f"--text: got {args.text}, expected an existing file or folder")
    records = []
    with command_line.mistakes(command):
        quick = [_QUICK_JOBS[args.sweep], *_QUICK] if args.quick else []
        overrides = [f"data.path={args.text.resolve()}", *quick, *args.overrides]
        jobs = combinations(str(STUDY.with_stem(args.sweep)), overrides)
        if any(str(job.variant).startswith(TORCHFT) for job in jobs):
            require_torchft("variant=GoSGD")
        # Alternate the methods, so that a change of the machine's speed affects all of them.
        for job in sorted(jobs, key=lambda job: job.loaded.config.seed):
            run = job.loaded.config
            record = {"method": job.variant, "steps": run.train.steps, "seed": run.seed} | job.settings
            record |= on_hosts(run, with_torchft=str(job.variant).startswith(TORCHFT))
            if args.simulate:
                record |= simulated(run)
            records.append(record)
            print(f"{job.name}: loss {record['loss']:.3f} after {record['seconds']:.0f} s", flush=True)
            report.finish(args, machine, records)


if __name__ == "__main__":
    report.run(main)
