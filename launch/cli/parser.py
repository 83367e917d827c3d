"""Builds the command-line parser from the subcommand modules."""

from argparse import Action, Namespace, _SubParsersAction
from collections.abc import Sequence
from itertools import chain
from types import ModuleType

from gosgd import __version__
from gosgd.launch.argument_parser import Parser, WideHelpFormatter
from gosgd.launch.cli import (
    analyze,
    calibrate,
    chaos,
    compare,
    completion,
    consensus,
    doctor,
    evaluate,
    explain,
    launch,
    merge,
    predict,
    preview,
    recipes,
    replay,
    report,
    run,
    sample,
    serve,
    status,
    sweep,
    train,
    validate,
)

COMMANDS = {
    "training": (train, recipes, validate, preview),
    "comparing methods": (calibrate, compare, consensus, explain, sweep, report, replay),
    "using a trained model": (evaluate, predict, analyze),
    "clusters and fault tolerance": (launch, status, serve, chaos),
    "extras for DDP scripts and language models": (run, sample, merge),
    "setup": (doctor, completion),
}
"""Subcommand modules, by their section title in `gosgd --help`. Each module's docstring is used as its help text."""


class _GroupedHelpFormatter(WideHelpFormatter):
    """Help formatter that lists the subcommands under section titles instead of in one flat list."""

    def add_argument(self, action: Action) -> None:
        if not isinstance(action, _SubParsersAction):
            super().add_argument(action)
            return
        actions_by_command = {subaction.dest: subaction for subaction in action._get_subactions()}
        for title, modules in COMMANDS.items():
            self.start_section(title)
            self.add_arguments([actions_by_command[_command_name(module)] for module in modules])
            self.end_section()


def _command_name(module: ModuleType) -> str:
    return module.__name__.rpartition(".")[2]


def parser() -> Parser:
    root_parser = Parser(
        prog="gosgd",
        description="Decentralized multi-GPU training for PyTorch: local SGD, gossip and custom topologies.",
        formatter_class=_GroupedHelpFormatter,
    )
    root_parser.epilog = (
        "examples:\n"
        "  gosgd train digits --workers 4     train with GoSGD on a bundled dataset\n"
        "  gosgd report runs/digits           write an HTML report of that run\n"
        "  gosgd compare slow_cluster         find the best method for a simulated cluster\n"
        "  gosgd doctor                       check the installation\n"
        "\n"
        "`gosgd COMMAND --help` shows options and examples of a command.\n"
        "Exit codes: 0 done, 1 failed, 2 invalid input, 128 + N ended by signal N."
    )
    root_parser.add_argument("--version", action="version", version=f"gosgd {__version__}")
    subparsers = root_parser.add_subparsers(title="commands", dest="command", required=True, metavar="command")
    for module in chain.from_iterable(COMMANDS.values()):
        first_paragraph, _, epilog = str(module.__doc__).partition("\n\n")
        summary = first_paragraph.partition(": ")[2]
        subparser = subparsers.add_parser(
            _command_name(module),
            help=summary.rstrip("."),
            description=f"{summary[0].upper()}{summary[1:]}",
            epilog=epilog.rstrip(),
        )
        subparser.set_defaults(function=module.run, parser=subparser, whole=root_parser)
        module.add_arguments(subparser)
    return root_parser


def parse(arguments: Sequence[str] | None) -> Namespace:
    """Parse a command line; exits if it is invalid."""
    args, unknown_args = parser().parse_known_args(arguments)
    # argparse leaves key=value overrides unparsed if they follow an option such as `--workers 4`, so add them here.
    if hasattr(args, "overrides") and all("=" in arg and not arg.startswith("-") for arg in unknown_args):
        args.overrides += unknown_args
    elif unknown_args:
        args.parser.unknown(unknown_args)
    return args
