"""The options for sbatch that `gosgd launch slurm` and `gosgd sweep --slurm` share."""

import argparse
import math

from gosgd.launch.argument_parser import parse_duration


def add_slurm_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--time", metavar="T", help="job time limit in SLURM's format: minutes, hours:minutes:seconds or days-hours"
    )
    parser.add_argument("--partition", metavar="NAME", help="partition to run in")
    parser.add_argument("--account", metavar="NAME", help="account to charge")
    parser.add_argument("--cpus-per-task", type=int, metavar="N", help="CPUs per node (default: estimated)")
    parser.add_argument("--mem", metavar="SIZE", help="memory per node, such as 64G (default: estimated)")
    signal_help = (
        "how long before the time limit to save a checkpoint, such as 90s or 5m; at least the grace period"
        " (default: %(default)s)"
    )
    parser.add_argument("--signal-before", type=_parse_whole_seconds, default="2m", metavar="T", help=signal_help)
    parser.add_argument(
        "--setup",
        action="append",
        default=[],
        metavar="FILE|LINE",
        help="file to source, or shell command to run, that activates the Python environment; can be given several"
        " times (default: use the current Python interpreter)",
    )
    parser.add_argument(
        "--sbatch",
        action="append",
        default=[],
        metavar="OPTION",
        help="sbatch option without the leading dashes, such as qos=high or gres=gpu:a100:4, which replaces gosgd's"
        " request for the same resource; can be given several times",
    )
    parser.add_argument("--submit", action="store_true", help="submit the script with sbatch")


def non_default_slurm_options(args: argparse.Namespace) -> list[str]:
    """Return the SLURM flags whose values differ from their defaults."""
    parser = argparse.ArgumentParser()
    add_slurm_options(parser)
    defaults = vars(parser.parse_args([]))
    return [f"--{name.replace('_', '-')}" for name, value in defaults.items() if getattr(args, name) != value]


def _parse_whole_seconds(text: str) -> int:
    """A duration rounded up to whole seconds, as sbatch requires."""
    return math.ceil(parse_duration(text))
