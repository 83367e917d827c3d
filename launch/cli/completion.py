"""`gosgd completion`: write a completion script for your shell.

examples:
  gosgd completion bash > ~/.local/share/bash-completion/completions/gosgd
  gosgd completion zsh > "${fpath[1]}/_gosgd"
  gosgd completion fish > ~/.config/fish/completions/gosgd.fish

New shells then complete commands, options, recipes, files and the keys of key=value. Without the package
bash-completion, add `source FILE` to ~/.bashrc. Repeat the command after an update of gosgd.
"""

from argparse import Action, ArgumentParser, Namespace, _SubParsersAction
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import shtab

from gosgd.configs import recipes
from gosgd.configs.error_messages import key_paths
from gosgd.launch.output import fill_template

SHELLS = ("bash", "zsh", "fish")
_COMPLETION_FUNCTIONS = {
    "CONFIG": "_gosgd_config",
    "RECIPE": "_gosgd_recipe",
    "key=value": "_gosgd_key",
    "auto|never|DIR": "_gosgd_resume",
}
"""Maps an argument's metavar to its completion function in completion.bash, completion.zsh and completion.fish."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "shell", choices=SHELLS, metavar="|".join(SHELLS), help="shell to print the completion script for"
    )


def run(args: Namespace) -> int:
    print(completion_script(args.whole, args.shell))
    return 0


def completion_script(parser: ArgumentParser, shell: str) -> str:
    """Generate a static completion script, so that tab completion does not need to start Python.

    This sets shtab's `complete` attribute on the actions of `parser` and its subparsers.
    """
    from gosgd.trainers.config import RunConfig

    for action in _walk_actions(parser):
        metavar = action.metavar if isinstance(action.metavar, str) else ""
        if completion_function := _COMPLETION_FUNCTIONS.get(metavar):
            action.complete = {shell: f"({completion_function})" if shell == "fish" else completion_function}  # type: ignore[attr-defined]
        elif metavar in ("DIR", "RUN_DIR"):
            action.complete = shtab.DIRECTORY  # type: ignore[attr-defined]
        elif metavar.startswith("FILE"):
            action.complete = shtab.FILE  # type: ignore[attr-defined]
    config_keys = " ".join(f"{path}=" for path in sorted({*key_paths(RunConfig)}))
    template_path = Path(__file__).with_suffix(f".{shell}")
    preamble: Any = {shell: fill_template(template_path, recipes=" ".join(recipes()), keys=config_keys)}
    script_text = str(shtab.complete(parser, shell, preamble=preamble))
    return f"{script_text}\ncomplete -o bashdefault -F _gosgd gosgd\n" if shell == "bash" else script_text


def _walk_actions(parser: ArgumentParser) -> Iterator[Action]:
    for action in parser._actions:
        yield action
        if isinstance(action, _SubParsersAction):
            for subparser in action.choices.values():
                yield from _walk_actions(subparser)
