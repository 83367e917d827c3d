"""`gosgd run`: run an existing DDP script, in place of torchrun.

examples:
  gosgd run train.py --epochs 3
  gosgd run --workers 4 -m package.train
  gosgd run --workers 2 --exchange 'split=[5,1]' train.py
  gosgd run --exchange method=async_diloco train.py
  gosgd run --resume auto train.py --epochs 3
  gosgd run --join runs/train --workers 2
  gosgd run --listen 10.0.0.1:29400 train.py
  gosgd run --join 10.0.0.1:29400
  gosgd run --nnodes=2 --node-rank=0 --master-addr=10.0.0.1 --nproc-per-node=4 train.py
  torchrun --nproc-per-node=4 -m gosgd run train.py
"""

from __future__ import annotations

import argparse
import os
import socket
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping
from typing import TYPE_CHECKING

from gosgd.launch.argument_parser import (
    NOT_RESUMED,
    add_option_with_default,
    add_resume_option,
    add_script_options,
    parse_duration,
)
from gosgd.launch.cli.place_options import add_join_and_listen, launch_target_from_args
from gosgd.launch.cli.torchrun_options import TorchrunOptions, add_torchrun_options
from gosgd.launch.process_setup import is_child_of_torchrun
from gosgd.launch.rendezvous.launch_targets import LaunchTarget, launch
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import check_single_task

if TYPE_CHECKING:
    from gosgd.extras.run.launcher.script_program import ScriptProgram


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("-m", dest="is_module", action="store_true", help="run SCRIPT as a module, like python -m")
    parser.add_argument(
        "--workers",
        type=int,
        metavar="N",
        help="number of workers to start (default: one per GPU, or one per --group-size GPUs)",
    )
    parser.add_argument("--run-dir", metavar="DIR", help="run directory (default: runs/NAME, then runs/NAME-2 ...)")
    add_script_options(parser)
    add_resume_option(parser)
    add_join_and_listen(parser, "omit SCRIPT")
    add_option_with_default(parser, "--restarts", 3, "N", "maximum consecutive restarts of a failed worker")
    add_option_with_default(
        parser, "--max-workers", 64, "N", "maximum number of workers, including those that join later"
    )
    add_option_with_default(
        parser,
        "--grace",
        "30s",
        "TIME",
        "time that workers get to save a checkpoint after SIGTERM or Ctrl-C",
        type=parse_duration,
    )
    add_option_with_default(
        parser,
        "--checkpoint-every",
        "10m",
        "TIME",
        "time between checkpoints; 0 saves only at the end",
        type=parse_duration,
    )
    add_option_with_default(parser, "--log-every", 50, "N", "logging interval for metrics, in steps")
    add_torchrun_options(parser)
    parser.add_argument("script", nargs=argparse.REMAINDER, metavar="SCRIPT ...", help="the script and its arguments")


def run(args: Namespace) -> int:
    if args.script[:1] == ["--"]:
        del args.script[0]
    if not args.script and args.join is None:
        args.parser.error("the following arguments are required: SCRIPT")
    torchrun_options = TorchrunOptions(args)
    torchrun_options.apply_to_args(args)
    target = launch_target_from_args(args)
    if args.join is not None and ((args.script and target.address is None) or args.resume != NOT_RESUMED):
        raise UserError(
            "got --join with SCRIPT or --resume, expected --join alone: the script comes from the running job"
        )
    if args.join is not None and (args.steps or args.group_size or args.exchange or args.allow):
        raise UserError(
            "--join cannot be combined with --steps, --group-size, --exchange or --allow: these settings come from the"
            " running job"
        )
    if args.workers is not None and args.workers < 1:
        raise UserError(f"got --workers {args.workers}, expected 1 or more")
    if is_child_of_torchrun():
        world_size = int(os.environ["WORLD_SIZE"])
        if target != LaunchTarget() or args.workers not in (None, world_size):
            raise UserError(
                f"--join, --listen and --workers cannot be used under torchrun, which started {world_size} workers"
                " already; remove them"
            )
        args.workers = world_size
        target = LaunchTarget(torchrun=True)
    elif torchrun_options.need_torchrun:
        return torchrun_options.start_torchrun(args.workers, args.grace, _command_under_torchrun(args))
    elif target == LaunchTarget():
        check_single_task("`gosgd run`", "use --ntasks=1, or `gosgd launch slurm` for several nodes")
    return launch(lambda: _job_definition(args, _rendezvous_env(target) | torchrun_options.script_env()), target)


def _rendezvous_env(target: LaunchTarget) -> dict[str, str]:
    """Return MASTER_ADDR and a free MASTER_PORT for a single-host job. Existing environment variables take priority."""
    if target.torchrun or target.address is not None:
        return {}
    with socket.socket() as probe:
        probe.bind(("", 0))
        defaults = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    return {name: os.environ.get(name, value) for name, value in defaults.items()}


def _command_under_torchrun(args: Namespace) -> list[str]:
    """Rebuild the `gosgd run` arguments for torchrun's child processes, without the node and worker-count options."""
    options = [
        ("--run-dir", args.run_dir),
        ("--resume", args.resume),
        ("--steps", args.steps),
        ("--group-size", args.group_size),
        *(("--exchange", setting) for setting in args.exchange or ()),
        *(("--allow", name) for name in args.allow or ()),
        ("--restarts", args.restarts),
        ("--max-workers", args.max_workers),
        ("--grace", f"{args.grace:f}"),
        ("--checkpoint-every", f"{args.checkpoint_every:f}"),
        ("--log-every", args.log_every),
        ("--wait-for-restart", None if args.wait_for_restart_s is None else f"{args.wait_for_restart_s:f}"),
    ]
    flags = [f"{name}={value}" for name, value in options if value is not None]
    return ["run", *flags, *(["-m"] if args.is_module else []), "--", *args.script]


def _job_definition(args: Namespace, environment: Mapping[str, str]) -> ScriptProgram:
    from gosgd.configs.secret_store import reveal
    from gosgd.extras.run.config import Script
    from gosgd.extras.run.launcher.script_plan import script_choices
    from gosgd.extras.run.launcher.script_program import ScriptProgram

    script = None
    if args.script:
        path, *arguments = reveal(args.script)
        script = Script(path=path, is_module=args.is_module, arguments=tuple(arguments))
    return ScriptProgram(
        script=script,
        workers=args.workers,
        resume=args.resume,
        listens=args.listen is not None,
        folder=args.run_dir,
        max_workers=args.max_workers,
        options={
            "restarts": args.restarts,
            "grace_s": args.grace,
            "log_every": args.log_every,
            "wait_for_restart_s": args.wait_for_restart_s,
            "checkpoint_every_s": args.checkpoint_every,
        },
        choices=script_choices(args),
        environment=environment,
    )
