"""argparse with short error messages, and arguments that several commands share."""

import argparse
import math
import re
from collections.abc import Sequence
from typing import Any, NoReturn

from gosgd.configs import suggestion
from gosgd.launch.errors import INVALID_INPUT
from gosgd.utils.durations import parse_seconds
from gosgd.utils.secret_options import mask_secrets

NOT_RESUMED = "never"  # the value of --resume that starts a new run
_INVALID_CHOICE_ERROR = re.compile(r"argument (\S+): invalid choice: '(.*)' \(choose from (.*)\)")
_INVALID_NUMBER_ERROR = re.compile(r"argument (\S+): invalid (int|float) value: (.*)")
_MAX_HELP_POSITION = 30


class WideHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Help formatter that widens the option column and preserves line breaks in the epilog."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=_MAX_HELP_POSITION)


class Parser(argparse.ArgumentParser):
    """Argument parser that reports errors in one line, without the usage text, and disallows abbreviated options."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        options.setdefault("allow_abbrev", False)
        options.setdefault("suggest_on_error", False)  # `error` makes the suggestion
        options.setdefault("formatter_class", WideHelpFormatter)
        super().__init__(*arguments, **options)

    def error(self, message: str) -> NoReturn:
        """Print argparse's error on one line, rewording invalid choices and numbers, and exit with code 2."""
        if choice := _INVALID_CHOICE_ERROR.fullmatch(message):
            choices = choice[3].replace("'", "").split(", ")
            message = (
                f"{choice[1]}: got {choice[2]!r}, expected one of {', '.join(choices)}{suggestion(choice[2], choices)}"
            )
        elif number_error := _INVALID_NUMBER_ERROR.fullmatch(message):
            expected_type = "a whole number" if number_error[2] == "int" else "a number"
            message = f"{number_error[1]}: got {number_error[3]}, expected {expected_type}"
        self.exit(INVALID_INPUT, f"{self.prog}: {message}; see {self.prog} --help\n")

    def unknown(self, words: Sequence[str]) -> NoReturn:
        """Exit with an error that lists the unrecognized arguments and suggests a similarly spelled option."""
        option_names = [name for name in self._option_string_actions if name.startswith("--")]
        hint = suggestion(words[0].partition("=")[0], option_names) if words[0].startswith("-") else ""
        self.error(f"got {' '.join(mask_secrets(words))}, which is unknown{hint}")


def add_config_arguments(parser: argparse.ArgumentParser, required: bool = True) -> None:
    nargs = None if required else "?"
    parser.add_argument("config", nargs=nargs, metavar="CONFIG", help="a YAML file or the name of a recipe")
    parser.add_argument(
        "overrides",
        nargs="*",
        default=[],
        metavar="key=value",
        help="override a configuration key, such as optimizer.lr=0.01",
    )


def add_option_with_default(
    parser: argparse.ArgumentParser, name: str, default: float | str, metavar: str | None, text: str, **options: Any
) -> None:
    """Add an option whose help text shows its default. The type is inferred from the default unless specified."""
    options = {"type": type(default)} | options
    parser.add_argument(name, default=default, metavar=metavar, help=f"{text} (default: %(default)s)", **options)


def add_resume_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--resume",
        default=NOT_RESUMED,
        metavar="auto|never|DIR",
        help="resume from the latest checkpoints in run.dir (auto) or in DIR (default: never)",
    )


def add_script_options(parser: argparse._ActionsContainer) -> None:
    """Add the flags that apply only to training scripts. All default to None, so callers can tell which were passed."""
    parser.add_argument(
        "--steps",
        choices=["auto", "equal", "by-speed"],
        help="load balancing: auto (default) gives faster workers more work if gosgd finds this safe for the script;"
        " equal turns load balancing off; by-speed lets faster gossip workers take more steps",
    )
    parser.add_argument(
        "--group-size",
        type=int,
        metavar="N",
        help="number of DDP processes that form one worker, such as one per GPU of a host (default: 1)",
    )
    parser.add_argument(
        "--wait-for-restart",
        dest="wait_for_restart_s",
        type=parse_duration_or_inf,
        metavar="TIME",
        help="with balanced_sync, how long to wait for a failed rank to restart: 0, a duration or inf (default: wait"
        " until the restarting rank has made no progress for 2 minutes)",
    )
    parser.add_argument(
        "--exchange",
        action="append",
        metavar="KEY=VALUE",
        help="choose the exchange method (method=NAME) or set one of its options, such as split=[5,1]; may be"
        " repeated. The default method is balanced_sync, or gosgd if the script imports gosgd or you pass a"
        " gossip option or --listen",
    )
    parser.add_argument(
        "--allow",
        action="append",
        metavar="CHECK",
        help="name of a check that should not stop the job, such as public_address; may be repeated",
    )


def add_tokenizer_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--tokenizer",
        metavar="MODULE:NAME",
        help="tokenizer for a model trained on token files: an object with encode(text) and decode(ids)",
    )


def add_trust_remote_code(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--trust-remote-code",
        action="store_true",
        help="run the Python code that comes with the model (default: the setting used in training)",
    )


def parse_duration_or_inf(text: str) -> float:
    return math.inf if text == "inf" else parse_duration(text)


def parse_duration(text: str) -> float:
    """The argparse type of a duration, in seconds."""
    if (seconds := parse_seconds(text)) is None:
        raise argparse.ArgumentTypeError(f"got {text!r}, expected a time such as 30s, 10m or 1.5h")
    return seconds
