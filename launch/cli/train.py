"""`gosgd train`: train a model with several workers on this machine.

examples:
  gosgd train digits --workers 4
  gosgd train digits exchange.rho=0.02 run.dir=runs/slow --workers 8
  gosgd train job.yaml --resume auto
  gosgd train --join runs/digits --workers 2
  gosgd train job.yaml --listen 10.0.0.1:29400
  gosgd train --join 10.0.0.1:29400 --workers 2 data.batch_size=8
  gosgd train job.yaml --hosts node1,node2:29500 --workers 8
  torchrun --nproc-per-node=4 -m gosgd train job.yaml
"""

from __future__ import annotations

import os
from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING

from gosgd.configs import dump
from gosgd.configs.deprecation import warn_deprecated
from gosgd.configs.errors import UserError
from gosgd.launch.argument_parser import NOT_RESUMED, add_config, add_resume
from gosgd.launch.cli.address_options import add_join_and_listen, given_address
from gosgd.launch.job.hosts.address import Address
from gosgd.launch.process_setup import is_worker

if TYPE_CHECKING:
    from gosgd.launch.job.create_or_join import JobMembership
    from gosgd.launch.job.job_spec import JobSpec
    from gosgd.launch.job.plan import Plan


def add_arguments(parser: ArgumentParser) -> None:
    add_config(parser, required=False)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes to start (default: run.workers)")
    add_resume(parser)
    add_join_and_listen(parser, "1 by default; takes no CONFIG")
    parser.add_argument(
        "--hosts",
        metavar="A,B,C[:PORT]",
        help="print the torchrun command that starts the job on each of these hosts, with --workers on each",
    )
    parser.add_argument("--run", action="store_true", help="with --hosts: run the command of this host")
    parser.add_argument("--dry-run", action="store_true", help="check the job without starting it")
    parser.add_argument("--print-config", action="store_true", help="print the configuration with every default")
    parser.add_argument("--detach", action="store_true", help="deprecated: run in the background; use nohup")


def run(given: Namespace) -> int:
    """Check and run the job; under torchrun, run one of its workers."""
    if given.config is None and given.join is None:
        given.parser.error("the following arguments are required: CONFIG")
    address = given_address(given)
    if address is not None:
        return _run_with_other_hosts(given, address)
    if given.join is not None and (given.config is not None or given.overrides or given.resume != NOT_RESUMED):
        raise UserError(
            "got --join with CONFIG, key=value or --resume, expected --join RUN_DIR alone: the job has a configuration"
        )
    if given.detach:
        warn_deprecated("`--detach`", "`nohup gosgd train ... > train.log 2>&1 &`")
    if given.run and given.hosts is None:
        raise UserError("got --run without --hosts, expected --hosts A,B,C --run on each of these hosts")
    if given.hosts is not None:
        if given.join is not None or given.detach or given.dry_run or given.print_config:
            raise UserError(
                "got --hosts with --join, --detach, --dry-run or --print-config, expected --hosts without these"
            )
        from gosgd.launch.cluster import host_list

        return host_list.run(given.hosts, given.config, given.overrides, given.workers, given.resume, given.run)
    if given.print_config or given.dry_run:
        return _show(given)
    if is_worker():
        if given.join is not None or str(given.workers or os.environ["WORLD_SIZE"]) != os.environ["WORLD_SIZE"]:
            raise UserError(
                f"got --join or --workers under torchrun, which started {os.environ['WORLD_SIZE']} workers; expected"
                " CONFIG, key=value and --resume"
            )
        from gosgd.launch.job import worker_main

        worker_main.run(given.config, given.overrides, given.resume)
    from gosgd.launch.detach import Background
    from gosgd.launch.job.fork_server import ForkServer
    from gosgd.launch.job.supervisor import Supervisor

    background = Background() if given.detach else None
    with ForkServer() as fork_server:
        plan, membership = _planned(given)
        if given.join is None and plan.is_finished():
            print(plan.describe_finished())
            return 0
        if background is not None:
            background.follow(plan)
        return Supervisor(plan, fork_server, background, membership).run()


def _run_with_other_hosts(given: Namespace, address: Address) -> int:
    """Begin or join a job that has an address."""
    option = "--join" if given.listen is None else "--listen"
    if given.hosts is not None or given.run or given.detach or given.dry_run or given.print_config or is_worker():
        raise UserError(
            f"got {option} HOST:PORT with --hosts, --detach, --dry-run, --print-config or torchrun, expected it without"
            " these"
        )
    config, overrides = given.config, given.overrides
    if given.listen is None:
        overrides = overrides if config is None else [config, *overrides]  # argparse takes the first for CONFIG
        config = None
        if given.resume != NOT_RESUMED or not all("=" in override for override in overrides):
            raise UserError(
                "got --join with CONFIG or --resume, expected only settings of this host (key=value): the job has a"
                " configuration"
            )
    from gosgd.launch.job.fork_server import ForkServer
    from gosgd.launch.job.hosts import open_job
    from gosgd.launch.job.hosts.log_echo import LogEcho
    from gosgd.launch.job.hosts.train_command import TrainCommand
    from gosgd.launch.job.supervisor import Supervisor

    with ForkServer() as fork_server:

        def supervise(plan: JobSpec, membership: JobMembership) -> int:
            return Supervisor(plan, fork_server, LogEcho(everything=False), membership).run()

        take_part = open_job.join if given.listen is None else open_job.listen
        return take_part(address, TrainCommand(config, overrides, given.workers, given.resume), supervise)


def _show(given: Namespace) -> int:
    """Print the configuration or the plan of the job."""
    from gosgd.launch.load_config import read

    if given.print_config and given.join is None:
        print(dump(read(given.config, given.overrides, given.workers, given.resume).config), end="")
        return 0
    plan, _ = _planned(given)
    print(dump(plan.run) if given.print_config else f"{plan.describe()}\n", end="")
    return 0


def _planned(given: Namespace) -> tuple[Plan, JobMembership]:
    """The job and this launcher's membership in it."""
    from gosgd.launch.job.create_or_join import JobMembership, plan_to_join
    from gosgd.launch.job.plan import make_plan
    from gosgd.launch.load_config import read

    if given.join is not None:
        return plan_to_join(given.join, 1 if given.workers is None else given.workers)
    plan = make_plan(read(given.config, given.overrides, given.workers, given.resume), given.resume)
    return plan, JobMembership(plan)
