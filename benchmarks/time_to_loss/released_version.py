"""Runs the released commands that a sweep cannot express, with the code of release 0.8.0 from the git history.

Simulated time has no kills, no speeds that change with time, and no other libraries. Translating such a command into a
similar sweep would measure something else under the same name.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from argparse import Namespace
from pathlib import Path

from benchmarks.common import report
from gosgd.launch.sweep.folder import is_sweep
from gosgd.utils.errors import UserError

RELEASE, COMMIT = "0.8.0", "3425efa"
CHECKOUT = Path(__file__).parents[2]
SCENARIOS = ("changing", "killed", "far_apart", "changing_killed")
ENGINES = ("torchft", "powersgd", "isoloco", "balanced", "rebalanced", "averager")


def needed_by(args: Namespace, sweep_folder: Path) -> list[str]:
    """Return the parts of a command that only the release can run."""
    selected = f"{args.scenarios},{args.engines}".split(",")
    parts = [name for name in selected if name in SCENARIOS + ENGINES]
    parts += [f"--{option}" for option in ("comparisons", "longest", "attempts") if getattr(args, option)]
    if args.phase == "measure":
        parts.append("--phase measure")
    if args.results and not is_sweep(sweep_folder) and (args.results.exists() or args.phase == "report"):
        parts.append(f"the saved runs in {args.results}")
    return parts


def run(args: Namespace) -> None:
    """Run the release's benchmark, and exit with its code if it fails."""
    with tempfile.TemporaryDirectory(prefix="gosgd-release-") as folder:
        tree = Path(folder)
        _unpack(tree)
        command = [sys.executable, "-m", "benchmarks.time_to_loss", *_arguments(args, tree)]
        with subprocess.Popen(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree / "src")}) as process:
            try:
                code = process.wait()
            finally:  # subprocess.run would send SIGKILL, which leaves workers and network namespaces behind
                process.terminate()
                process.wait()
        if code:
            raise SystemExit(code)
        if args.page:
            report.progress("--page: printing the page, because the manual describes the current version")
            print((tree / "benchmarks/time_to_loss/README.md").read_text())
    if args.json:
        document = {"release": RELEASE} | json.loads(args.json.read_text())
        args.json.write_text(json.dumps(document, indent=1) + "\n")


def _unpack(tree: Path) -> None:
    try:
        archive = subprocess.run(["git", "archive", COMMIT], cwd=CHECKOUT, stdout=subprocess.PIPE, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        raise UserError(
            f"got no commit {COMMIT} from git in {CHECKOUT}, expected a full clone; run `git fetch --unshallow`"
        ) from None
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)


def _arguments(args: Namespace, tree: Path) -> list[str]:
    """Return the given options for a process whose working directory is `tree`."""
    words = []
    for name, value in vars(args).items():
        if value is None or value is False:
            continue
        if isinstance(value, dict):
            value = json.dumps(value)
        elif isinstance(value, Path) or name == "text":
            # Released commands may name input files that only the release's tree still has.
            is_input = name == "comparisons" or (name == "results" and args.phase == "report")
            is_file_of_release = is_input and not Path(value).exists() and (tree / value).exists()
            value = value if is_file_of_release else Path(value).absolute()
        option = f"--{name.replace('_', '-')}"
        words.append(option if value is True else f"{option}={value}")
    return words
