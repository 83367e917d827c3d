"""`gosgd run`: run your own training script with several workers, in place of torchrun.

examples:
  gosgd run train.py --epochs 3
  gosgd run --workers 4 -m package.train
  gosgd run --resume auto train.py --epochs 3
  gosgd run --join runs/train --workers 2
  gosgd run --listen 10.0.0.1:29400 train.py
  gosgd run --join 10.0.0.1:29400
  torchrun --nproc-per-node=4 -m gosgd run train.py
"""

from __future__ import annotations

import argparse
import os
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from gosgd.configs.errors import UserError
from gosgd.launch.argument_parser import NOT_RESUMED, add_resume, add_value, duration
from gosgd.launch.cli.address_options import add_join_and_listen, given_address
from gosgd.launch.job.hosts.address import Address
from gosgd.launch.process_setup import is_child_of_torchrun

if TYPE_CHECKING:
    from gosgd.launch.job.job_membership import JobMembership
    from gosgd.launch.script.plan import ScriptPlan
    from gosgd.trainers.scripts.config import Script


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("-m", dest="is_module", action="store_true", help="SCRIPT names a module, as after python -m")
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes to start (default: one per GPU)")
    parser.add_argument("--run-dir", metavar="DIR", help="run directory (default: runs/NAME, then runs/NAME-2 ...)")
    add_resume(parser)
    add_join_and_listen(parser, "needs no SCRIPT")
    add_value(parser, "--restarts", 3, "N", "restarts of a worker in a row")
    add_value(parser, "--max-workers", 64, "N", "workers that can be in the job at once")
    add_value(parser, "--grace", "30s", "TIME", "time for the workers to save after a signal", type=duration)
    add_value(parser, "--checkpoint-every", "10m", "TIME", "time between checkpoints; 0: at the end", type=duration)
    add_value(parser, "--log-every", 50, "N", "steps between lines of metrics")
    parser.add_argument("script", nargs=argparse.REMAINDER, metavar="SCRIPT ...", help="the script and its arguments")


def run(given: Namespace) -> int:
    """Check and run the job."""
    if given.script[:1] == ["--"]:
        del given.script[0]
    if not given.script and given.join is None:
        given.parser.error("the following arguments are required: SCRIPT")
    address = given_address(given)
    if given.join is not None and ((given.script and address is None) or given.resume != NOT_RESUMED):
        raise UserError("got --join with SCRIPT or --resume, expected --join alone: the job has a script")
    if given.workers is not None and given.workers < 1:
        raise UserError(f"got --workers {given.workers}, expected 1 or more")
    if is_child_of_torchrun():
        return _run_under_torchrun(given)
    if address is not None:
        return _run_with_other_hosts(given, address)
    from gosgd.launch.job.fork_server import ForkServer
    from gosgd.launch.script.supervisor import ScriptSupervisor

    with ForkServer() as fork_server:
        plan, membership = _joining(given) if given.join is not None else _new(given)
        return ScriptSupervisor(plan, fork_server, membership=membership).run()


def _run_under_torchrun(given: Namespace) -> int:
    """Run one of the processes that torchrun has started."""
    workers = int(os.environ["WORLD_SIZE"])
    if given.join is not None or given.listen is not None or given.workers not in (None, workers):
        raise UserError(
            f"got --join, --listen or --workers under torchrun, which started {workers} workers; expected none of them"
        )
    from gosgd.launch.script.under_torchrun import run_child

    return run_child(lambda earlier: _plan(given, workers, earlier))


def _run_with_other_hosts(given: Namespace, address: Address) -> int:
    """Begin or join a job that has an address."""
    listens = given.listen is not None
    from gosgd.launch.job.fork_server import ForkServer
    from gosgd.launch.job.hosts import open_job
    from gosgd.launch.script.join_command import RunCommand
    from gosgd.launch.script.supervisor import ScriptSupervisor

    with ForkServer() as fork_server:
        workers = given.workers or _one_per_device()
        command = RunCommand(
            new_plan=(lambda: _plan(given, workers)) if listens else None,
            script=_script(given) if given.script else None,
            folder=given.run_dir if given.resume in (NOT_RESUMED, "auto") else given.resume,
            workers=workers,
            options=_options_of_host(given),
        )
        take_part = open_job.listen if listens else open_job.join
        return take_part(
            address, command, lambda plan, part: ScriptSupervisor(plan, fork_server, membership=part).run()
        )


def _new(given: Namespace) -> tuple[ScriptPlan, JobMembership]:
    from gosgd.launch.job.job_membership import JobMembership

    plan = _plan(given, given.workers or _one_per_device())
    return plan, JobMembership(plan)


def _one_per_device() -> int:
    from gosgd.gossip.device_assignment import find_accelerators

    return max(1, len(find_accelerators().names))


def _plan(given: Namespace, workers: int, resume: str | None = None) -> ScriptPlan:
    from gosgd.launch.script.plan import plan_script

    options = {"workers": workers, "max_workers": given.max_workers, **_options_of_host(given)}
    return plan_script(_script(given), given.run_dir, resume or given.resume, **options)


def _script(given: Namespace) -> Script:
    from gosgd.trainers.scripts.config import Script

    path, *arguments = given.script
    return Script(path=path, is_module=given.is_module, arguments=tuple(arguments))


def _options_of_host(given: Namespace) -> dict[str, float]:
    """Return the options in which the hosts of a job may differ."""
    return {
        "restarts": given.restarts,
        "grace_s": given.grace,
        "log_every": given.log_every,
        "checkpoint_every_s": given.checkpoint_every,
    }


def _joining(given: Namespace) -> tuple[ScriptPlan, JobMembership]:
    """Plan to add workers to a job on this host. They start in the folder in which the job was started."""
    from gosgd.launch.job.create_or_join import find_running_job
    from gosgd.launch.job.job_membership import JobMembership
    from gosgd.launch.script.plan import stored_plan
    from gosgd.trainers.run_directory import RunDirectory

    running = find_running_job(given.join)
    plan = stored_plan(RunDirectory(Path(given.join).absolute()))
    if running.folder.is_dir():
        os.chdir(running.folder)
    return plan, JobMembership(plan, running.job, given.workers or 1)
