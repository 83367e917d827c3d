"""`gosgd recipes`: list or copy the included configurations.

examples:
  gosgd recipes list
  gosgd recipes copy digits my_job.yaml
"""

import re
import shutil
from argparse import ArgumentParser, Namespace
from itertools import takewhile
from pathlib import Path

from gosgd.configs import recipe_path, recipes
from gosgd.configs.loader import bundled_sweeps
from gosgd.launch.output import remove_on_write_error, table
from gosgd.utils.errors import UserError


def add_arguments(parser: ArgumentParser) -> None:
    subparsers = parser.add_subparsers(dest="action", required=True, metavar="list|copy")
    subparsers.add_parser(
        "list",
        help="list all recipes with a short description",
        description="List all recipes with a short description.",
        epilog="example:\n  gosgd recipes list",
    )
    copy_parser = subparsers.add_parser(
        "copy",
        help="copy a recipe to edit it",
        description="Copy a recipe to edit it.",
        epilog="examples:\n  gosgd recipes copy digits\n  gosgd recipes copy cifar10 jobs/mine.yaml",
    )
    copy_parser.add_argument("name", metavar="RECIPE", help="a name that `gosgd recipes list` prints")
    copy_parser.add_argument(
        "destination",
        nargs="?",
        metavar="FILE|DIR",
        help="new file, or the folder for it (default: RECIPE.yaml in the working directory)",
    )


def run(args: Namespace) -> int:
    if args.action == "list":
        recipe_files = {name: recipe_path(name) for name in recipes()} | bundled_sweeps()
        print(table([(name, _first_sentence(file.read_text("utf-8"))) for name, file in recipe_files.items()], left=2))
        return 0
    source = bundled_sweeps().get(args.name) or recipe_path(args.name)
    target = Path(args.destination or f"{args.name}.yaml")
    if str(args.destination).endswith("/") and not target.is_dir():
        raise UserError(f"destination: got {args.destination}, which is not a folder; create it first")
    target = target / f"{args.name}.yaml" if target.is_dir() else target
    if target.exists():
        raise UserError(f"destination: got {target}, which exists already; expected a new file")
    if not target.parent.is_dir():
        raise UserError(f"destination: got {target}, whose folder does not exist; create it first")
    with remove_on_write_error(target):
        shutil.copyfile(source, target)
    print(target)
    return 0


def _first_sentence(text: str) -> str:
    """Return the first sentence of a YAML file's header comment, for use as its description."""
    comment = " ".join(line.lstrip("# ") for line in takewhile(lambda line: line.startswith("#"), text.splitlines()))
    return re.split(r"[.:](?:\s|$)", comment, maxsplit=1)[0]
