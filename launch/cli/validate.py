"""`gosgd validate`: check a configuration without running it.

example:
  gosgd validate job.yaml

Loads the data and builds the model, with the same checks as `gosgd train`. To also check this machine and the run
directory, use `gosgd train --dry-run`.
"""

from argparse import ArgumentParser, Namespace

from gosgd.launch.argument_parser import add_config_arguments
from gosgd.launch.errors import INVALID_INPUT, print_message


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    parser.add_argument("--workers", type=int, metavar="N", help="number of workers (default: run.workers)")
    parser.add_argument(
        "--skip-data",
        action="store_true",
        help="skip the checks that need the data or the model, for example if their files are on another machine",
    )


def run(args: Namespace) -> int:
    """Validate the configuration, and list the layers that each regularizer applies to."""
    from gosgd.configs import ConfigError
    from gosgd.launch.jobs.load_config import read_run_config
    from gosgd.launch.jobs.validation import validate

    try:
        loaded_config = read_run_config(args.config, args.overrides, args.workers)
    except ConfigError as error:
        if len(error.problems) == 1:
            raise
        for problem in error.problems:
            print_message(problem)
        return INVALID_INPUT
    validate(loaded_config, args.skip_data)
    print(f"{loaded_config.path}: valid")
    return 0
