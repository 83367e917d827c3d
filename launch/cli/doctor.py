"""`gosgd doctor`: check this machine for problems.

examples:
  gosgd doctor
  gosgd doctor --json > doctor.json

Reports versions, devices and shared memory, and tests an exchange, a regularizer and `gosgd run`. The text is meant for
bug reports and contains no user name, host name or secret. Problems are marked with ! and lead to exit code 1.
"""

from argparse import ArgumentParser, Namespace

from gosgd.launch.argument_parser import add_option_with_default, parse_duration
from gosgd.utils.errors import require_linux


def add_arguments(parser: ArgumentParser) -> None:
    timeout_help = "timeout of each test with two processes, such as 30s or 2m"
    add_option_with_default(parser, "--timeout", "90s", "T", timeout_help, type=parse_duration)
    parser.add_argument("--json", action="store_true", help="print the findings as JSON")


def run(args: Namespace) -> int:
    require_linux()
    from gosgd.launch.doctor import summary

    return summary.run(args.timeout, args.json)
