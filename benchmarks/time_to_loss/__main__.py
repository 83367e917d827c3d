"""Keeps the released command `python -m benchmarks.time_to_loss` working. `gosgd compare` has replaced it.

The benchmark's code comes from the git history, and trains with the installed gosgd. For options that a sweep cannot
express, such as --engines torchft, that code measures release 0.8.0 instead, and says so.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.common import command_line, report
from gosgd.utils.errors import UserError

COMMIT = "1bba1c5"
CHECKOUT = Path(__file__).parents[2]
_PAGE = "docs/results/language_model.md"
# With `python -m`, the package `benchmarks` of the working directory would come first.
_START = "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); runpy.run_module('{}', run_name='__main__')"


def _git(*arguments: str) -> bytes:
    try:
        return subprocess.run(["git", *arguments], cwd=CHECKOUT, stdout=subprocess.PIPE, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError):
        raise UserError(
            f"got no commit {COMMIT} from git in {CHECKOUT}, expected a full clone; run `git fetch --unshallow`,"
            " or use `gosgd compare`"
        ) from None


def _unpack(tree: Path) -> None:
    subprocess.run(["tar", "-x"], cwd=tree, input=_git("archive", COMMIT, "benchmarks", _PAGE), check=True)
    # The unpacked benchmark reads release 0.8.0 from the same history.
    (tree / ".git").write_bytes(b"gitdir: " + _git("rev-parse", "--absolute-git-dir"))


def _run(tree: Path, arguments: list[str]) -> int:
    with subprocess.Popen([sys.executable, "-c", _START.format(__package__), str(tree), *arguments]) as process:
        try:
            return process.wait()
        finally:  # subprocess.run would send SIGKILL, which leaves workers and network namespaces behind
            process.terminate()
            process.wait()


def main(arguments: list[str] | None = None) -> None:
    """Run the released benchmark, and exit with its code if it fails."""
    with tempfile.TemporaryDirectory(prefix="gosgd-release-") as folder:
        tree = Path(folder)
        with command_line.mistakes(command_line.parser("time_to_loss", __doc__)):
            _unpack(tree)
        released_page = (tree / _PAGE).read_text()
        if code := _run(tree, sys.argv[1:] if arguments is None else arguments):
            raise SystemExit(code)
        if (page := (tree / _PAGE).read_text()) != released_page:
            report.progress("--page: printing the page, because the manual no longer has this table")
            print(page)


if __name__ == "__main__":
    report.run(main)
