"""`gosgd sweep`: run a hyperparameter sweep and compare the results.

examples:
  gosgd sweep stragglers
  gosgd sweep digits exchange.method=gosgd,persyn seed=0,1,2 --out runs/methods
  gosgd sweep job.yaml optimizer.lr=0.03,0.1 'seed=range(5)' --dry-run
  gosgd sweep variants.yaml --slurm --gpus-per-run 4 --time 4:00:00 --submit

With a `tune` section in the file, each variant is first tuned on validation data. Without one, the
runs are ranked on validation data, and then scored on the test set.
The same command continues an interrupted sweep, and trains only the runs that are new or have failed.
The exit code is 1 if a run has failed or diverged. See docs/guide/sweeps.md.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.cli.report import add_target_option
from gosgd.launch.cli.slurm_options import add_slurm_options, non_default_slurm_options
from gosgd.launch.process_setup import import_torch
from gosgd.utils.errors import UserError


def add_arguments(parser: ArgumentParser) -> None:
    add_option = parser.add_argument
    add_option("config", metavar="CONFIG", help="a YAML file, which may list variants, or the name of a recipe")
    add_option(
        "overrides",
        nargs="*",
        default=[],
        metavar="key=a,b",
        help="a configuration key and the values to sweep: a,b,c or range(start,stop,step)",
    )
    add_option(
        "--out",
        type=Path,
        metavar="DIR",
        help="output directory for the runs and the report (default: runs/CONFIG-sweep)",
    )
    add_option("--workers", metavar="N", help="workers per run; short for run.workers=N")
    add_option("--parallel", type=int, metavar="N", help="at most N runs at a time (default: as many as fit)")
    add_option("--gpus-per-run", type=int, metavar="G", help="at most G GPUs for a run (default: one for each worker)")
    add_option(
        "--ignore-changed-files", action="store_true", help="reuse finished runs even if your code or data has changed"
    )
    add_target_option(parser)
    add_option("--dry-run", action="store_true", help="check and list the runs without starting them")
    slurm_group = parser.add_argument_group("SLURM options (runs use CPUs unless --gpus-per-run is given)")
    slurm_group.add_argument(
        "--slurm",
        action="store_true",
        help="write a job array script, slurm.sh, to the --out directory instead of training",
    )
    add_slurm_options(slurm_group)


def run(args: Namespace) -> int:
    """Train the runs that have no result yet, then compare all runs."""
    for option, value in (("--parallel", args.parallel), ("--gpus-per-run", args.gpus_per_run)):
        if value is not None and value < 1:
            raise UserError(f"{option}: got {value}, expected 1 or more")
    if not args.slurm and (options := non_default_slurm_options(args)):
        raise UserError(f"got {options[0]} without --slurm, expected both; add --slurm or remove {options[0]}")
    import_torch()
    if args.slurm:
        return _write_slurm_array(args)
    from gosgd.launch.experiments.sweep.command import run_locally

    return run_locally(args)


def _write_slurm_array(args: Namespace) -> int:
    from gosgd.launch.cluster import slurm
    from gosgd.launch.cluster.control_characters import reject_control_characters
    from gosgd.launch.cluster.slurm_array import write_job_array_script
    from gosgd.launch.experiments.sweep import attempt, command
    from gosgd.launch.experiments.sweep.checks import CheckedRun, check_runs
    from gosgd.launch.experiments.sweep.folder import SweepEntry, SweepFolder
    from gosgd.launch.experiments.sweep.runs import JOBS_DIR

    def validate_runs(entries: Sequence[SweepEntry]) -> list[CheckedRun]:
        slurm.check_options(args, max(entry.loaded.config.run.grace_s for entry in entries), "run.grace_s")
        return check_runs(entries, args.gpus_per_run or 0, on_this_host=False)

    def write_job_array(sweep_folder: SweepFolder, entries: Sequence[SweepEntry], runs: Sequence[CheckedRun]) -> None:
        task_argv = ["-m", attempt.__name__, str(sweep_folder.path.absolute())]
        script = write_job_array_script(
            args,
            sweep_folder.path,
            sweep_folder.path / JOBS_DIR,
            task_argv,
            {run.name: resources for run, resources in runs},
        )
        print(script)
        if args.submit:
            slurm.submit(script)

    folder, combinations = command.plan(args)
    reject_control_characters("--out", folder.path)
    return command.run_sweep(folder, combinations, validate_runs, write_job_array, args.dry_run)
