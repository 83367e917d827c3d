"""`gosgd train`: train a model with several workers from a YAML configuration.

examples:
  gosgd train digits --workers 4
  gosgd train digits exchange.rho=0.02 run.dir=runs/slow --workers 8
  gosgd train job.yaml --resume auto
  gosgd train --join runs/digits --workers 2
  gosgd train job.yaml --listen 10.0.0.1:29400
  gosgd train --join 10.0.0.1:29400 --workers 2 data.batch_size=8
  gosgd train job.yaml --hosts node1,node2:29500 --workers 8
  torchrun --nproc-per-node=4 -m gosgd train job.yaml
  srun --nodes=2 --ntasks-per-node=4 gosgd train job.yaml
"""

from __future__ import annotations

import os
from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING

from gosgd.configs import dump
from gosgd.launch.argument_parser import NOT_RESUMED, add_config_arguments, add_resume_option
from gosgd.launch.cli.place_options import add_join_and_listen, launch_target_from_args
from gosgd.launch.process_setup import is_worker
from gosgd.launch.rendezvous.launch_targets import LaunchTarget, launch
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import join_launcher

if TYPE_CHECKING:
    from gosgd.launch.jobs.yaml_definition import YamlJobDefinition


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser, required=False)
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes to start (default: run.workers)")
    add_resume_option(parser)
    add_join_and_listen(parser, "omit CONFIG; adds one worker unless --workers is given")
    parser.add_argument(
        "--hosts",
        metavar="A,B,C[:PORT]",
        help="print the torchrun command that starts the job on each of these hosts; --workers is then the number of"
        " workers per host",
    )
    parser.add_argument(
        "--run", action="store_true", help="with --hosts, run this host's torchrun command instead of printing it"
    )
    parser.add_argument("--dry-run", action="store_true", help="check the job without starting it")
    parser.add_argument(
        "--print-config", action="store_true", help="print the resolved configuration, including defaults"
    )


def run(args: Namespace) -> int:
    if args.config is None and args.join is None:
        args.parser.error("the following arguments are required: CONFIG")
    target = launch_target_from_args(args)
    if target.address is not None:
        _check_options_with_address(args)
        return launch(lambda: _job_definition(args, target), target)
    if args.join is not None and (args.config is not None or args.overrides or args.resume != NOT_RESUMED):
        raise UserError(
            "got --join with CONFIG, key=value or --resume, expected --join RUN_DIR alone: the configuration comes"
            " from the running job"
        )
    if args.run and args.hosts is None:
        raise UserError("got --run without --hosts, expected both; pass --hosts A,B,C --run on each of the hosts")
    if args.hosts is not None:
        if args.join is not None or args.dry_run or args.print_config:
            raise UserError("--hosts cannot be combined with --join, --dry-run or --print-config")
        from gosgd.launch.cluster import host_list

        return host_list.run(args.hosts, args.config, args.overrides, args.workers, args.resume, args.run)
    if args.print_config or args.dry_run:
        return _print_config_or_plan(args, target)
    join_launcher(is_command=True, own_workers=args.workers)
    if is_worker():
        if args.join is not None or str(args.workers or os.environ["WORLD_SIZE"]) != os.environ["WORLD_SIZE"]:
            raise UserError(
                f"--join and --workers cannot be used under torchrun or srun, which started {os.environ['WORLD_SIZE']}"
                " workers already; pass only CONFIG, key=value and --resume"
            )
        args.workers = int(os.environ["WORLD_SIZE"])
        target = LaunchTarget(torchrun=True)
    return launch(lambda: _job_definition(args, target), target)


def _check_options_with_address(args: Namespace) -> None:
    option = "--join" if args.listen is None else "--listen"
    if args.hosts is not None or args.run or args.dry_run or args.print_config or is_worker():
        raise UserError(f"{option} HOST:PORT cannot be combined with --hosts, --dry-run, --print-config or torchrun")
    if args.listen is not None:
        return
    if args.config is not None:  # --join takes no config file, so this is really the first key=value override
        args.overrides = [args.config, *args.overrides]
        args.config = None
    if args.resume != NOT_RESUMED or not all("=" in override for override in args.overrides):
        raise UserError(
            "got --join with CONFIG or --resume, expected only settings of this host (key=value): the configuration"
            " comes from the running job"
        )


def _job_definition(args: Namespace, target: LaunchTarget) -> YamlJobDefinition:
    from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
    from gosgd.launch.supervisor.log_echo import LogEcho

    callback = LogEcho(echo_all=True) if target.torchrun else None  # show all worker output, as torchrun does
    return YamlJobDefinition(
        config=args.config, overrides=args.overrides, workers=args.workers, resume=args.resume, callback=callback
    )


def _print_config_or_plan(args: Namespace, target: LaunchTarget) -> int:
    from gosgd.launch.jobs.yaml_plan import YamlPlan
    from gosgd.launch.rendezvous.same_host import plan_on_this_host

    job_definition = _job_definition(args, target)
    if args.print_config and args.join is None:
        print(dump(job_definition.read().config), end="")
        return 0
    plan, _ = plan_on_this_host(job_definition, target.join_run_dir)
    assert isinstance(plan, YamlPlan)
    print(dump(plan.run) if args.print_config else f"{plan.describe()}\n", end="")
    return 0
