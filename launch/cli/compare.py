"""`gosgd compare`: find out which method beats the best baseline on a cluster, by how much, and what to launch.

examples:
  gosgd compare slow_cluster
  gosgd compare job.yaml --cluster cluster.yaml --shrink model.width=48 train.steps=150
  gosgd compare job.yaml --hosts 8 --bandwidth 1Gbit/s --step-time 1s --shrink model.width=48 train.steps=150
  gosgd compare job.yaml --seeds 3 --tune optimizer.lr=0.016,0.032,0.064,...
  gosgd compare job.yaml --methods default,easgd,downpour

Every method trains on this machine for the same simulated time. The same command continues an interrupted comparison.
The exit code is 1 if a run has failed. See docs/guide/choosing_a_method.md.
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.argument_parser import add_config_arguments, add_option_with_default
from gosgd.launch.cli import cluster_options
from gosgd.launch.process_setup import import_torch
from gosgd.utils.errors import UserError

_MAX_SEEDS = 100


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    parser.add_argument("--out", type=Path, metavar="DIR", help="directory for the results (default: runs/NAME)")
    parser.add_argument(
        "--shrink",
        nargs="+",
        action="extend",
        default=[],
        metavar="key=value",
        help="overrides for the trials only, such as a smaller model and fewer steps; times and bytes still follow the"
        " job's own model",
    )
    add_option_with_default(parser, "--seeds", 1, "N", "train each row with N seeds, starting at the job's")
    parser.add_argument(
        "--tune",
        action="append",
        default=[],
        metavar="KEY=a,b,c",
        help="tune a key for each row on validation data; end the list with ,... to extend it while the best value is"
        " at its edge; ROW:KEY=a gives one row a value without trials; may be repeated",
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        default=[],
        metavar="NAME",
        help="the rows to train, or other built-in methods; the name default stands for all the usual rows",
    )
    parser.add_argument(
        "--ignore-changed-files", action="store_true", help="reuse finished runs even if your code or data has changed"
    )
    cluster_options.add_cluster_options(parser)


def run(args: Namespace) -> int:
    if not 1 <= args.seeds <= _MAX_SEEDS:
        raise UserError(f"--seeds: got {args.seeds}, expected 1 to {_MAX_SEEDS}")
    args.overrides += [word for word in args.methods if "=" in word]
    methods = [name for word in args.methods if "=" not in word for name in word.split(",") if name]
    import_torch()
    from gosgd.configs.loader import with_values
    from gosgd.launch.experiments.compare.command import Options, compare
    from gosgd.launch.supervisor.fork_server import ForkServer

    with ForkServer() as fork_server:  # before any code of the user is imported
        job, has_step_time, _, simulate, sources, cluster_file = cluster_options.load_job(args)
        workers = job.config.run.workers
        if simulate is None or sources is None or not has_step_time:
            raise UserError(
                "got no step time, expected a description of the cluster; add --cluster with the file of gosgd"
                " calibrate, or --hosts 8 --bandwidth 1Gbit/s --step-time 1s, or the section simulate: {step_time: 1s,"
                " bandwidth: 1Gbit/s}"
            )
        if workers == 1:
            raise UserError("got one worker, expected several; add --workers 8, or set run.workers")
        if simulate.gpus_per_worker is not None:
            raise UserError(
                f"got simulate.gpus_per_worker={simulate.gpus_per_worker}, expected the layout of the real job; set"
                " train.replicate instead"
            )
        cluster = {"simulate": simulate.model_dump(exclude_defaults=True), "run.workers": workers}
        job = with_values(job, cluster | {"name": job.config.name})
        options = Options(
            args.out, args.shrink, methods, args.seeds, args.tune, args.ignore_changed_files, sources, cluster_file
        )
        return compare(job, options, fork_server)
