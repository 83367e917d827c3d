"""`gosgd calibrate`: measure a job's steps, the network and the codecs on the real cluster, for compare and explain.

examples:
  gosgd calibrate job.yaml --out cluster.yaml --workers 4
  srun --nodes=4 --ntasks-per-node=8 gosgd calibrate job.yaml --out cluster.yaml
  torchrun --nproc-per-node=4 -m gosgd calibrate job.yaml --out cluster.yaml
  gosgd launch slurm job.yaml --calibrate cluster.yaml --nodes 4 --gpus-per-node 8

It starts like `gosgd train`, takes about two minutes, and leaves the job's run directory alone. Pass its file to
`gosgd compare` or `gosgd explain` with --cluster. See docs/guide/simulation.md.
"""

import os
from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.argument_parser import NOT_RESUMED, add_config_arguments, parse_duration
from gosgd.launch.process_setup import import_torch, is_worker, signals_blocked
from gosgd.launch.workers.worker_main import run_as_worker
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import join_launcher

_MAX_STEPS = 100_000


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    parser.add_argument(
        "--out",
        type=Path,
        default=Path("cluster.yaml"),
        metavar="FILE",
        help="the file that the first node writes (default: %(default)s)",
    )
    parser.add_argument("--workers", type=int, metavar="N", help="worker processes to start (default: run.workers)")
    parser.add_argument(
        "--steps", type=int, metavar="N", help="steps to time (default: those of half a minute, from 5 to 200)"
    )
    parser.add_argument(
        "--timeout",
        type=parse_duration,
        default="2m",
        metavar="TIME",
        help="how long to wait for a worker that has not started or no longer answers (default: %(default)s)",
    )


def run(args: Namespace) -> int:
    if args.steps is not None and not 2 <= args.steps <= _MAX_STEPS:
        raise UserError(f"--steps: got {args.steps}, expected 2 to {_MAX_STEPS:,}")
    if args.timeout < 1:
        raise UserError(f"--timeout: got {args.timeout:g} s, expected at least 1 s")
    join_launcher(is_command=True, own_workers=args.workers)
    if not is_worker():
        return _start_workers(args)
    if args.workers not in (None, int(os.environ["WORLD_SIZE"])):
        raise UserError(
            f"got --workers {args.workers}, expected no such option under torchrun or srun, which started"
            f" {os.environ['WORLD_SIZE']} workers already"
        )
    return run_as_worker(lambda: _calibrate_in_worker(args), Path())


def _calibrate_in_worker(args: Namespace) -> int:
    with signals_blocked():
        import_torch()
        from gosgd.launch.calibration.job import CalibrationDefinition, calibrate_in_worker

    definition = CalibrationDefinition(
        config=args.config,
        overrides=args.overrides,
        workers=int(os.environ["WORLD_SIZE"]),
        resume=NOT_RESUMED,
        out=args.out,
        steps=args.steps,
    )
    return calibrate_in_worker(definition, args.timeout)


def _start_workers(args: Namespace) -> int:
    import_torch()
    from gosgd.launch.calibration.job import check_output, read_job
    from gosgd.launch.calibration.local_workers import run_local_workers
    from gosgd.launch.supervisor.fork_server import ForkServer

    with ForkServer() as fork_server:  # before any code of the user is imported
        workers = read_job(args.config, args.overrides, args.workers)[0].config.run.workers
        check_output(args.out)
        options = [f"--out={args.out}", f"--timeout={args.timeout}", *([f"--steps={args.steps}"] if args.steps else [])]
        return run_local_workers(["calibrate", *options, "--", args.config, *args.overrides], workers, fork_server)
