"""Train comparisons of the language-model study, store their results, and update the manual and the README.

    python -m benchmarks.study --stdlib Python-3.11.7/Lib 1gbit_stragglers_muon 1gbit_stragglers_muon_seeds

The same command continues after an interruption. Without a name, it only fills the pages from the stored results.
"""

import shlex
import subprocess
import sys
from pathlib import Path

from benchmarks.common import command_line, report
from benchmarks.study import comparisons, pages, stored, text
from gosgd.launch.argument_parser import Parser, WideHelpFormatter
from gosgd.utils.errors import UserError


def measure(name: str, runs: Path, text_file: Path) -> None:
    comparison = comparisons.comparison(name)
    arguments = comparison.arguments(runs, text_file)
    report.progress(f"gosgd {shlex.join(arguments)}")
    if code := subprocess.run([sys.executable, "-m", "gosgd", *arguments]).returncode:
        raise SystemExit(code)
    stored.store(name, runs / comparison.out)


def main(arguments: list[str] | None = None) -> None:
    parser = Parser(prog="python -m benchmarks.study", description=__doc__, formatter_class=WideHelpFormatter)
    expected = f"some of {', '.join(comparisons.NAMES)}"
    parser.add_argument("names", nargs="*", metavar="NAME", help=expected)
    parser.add_argument("--stdlib", type=Path, metavar="DIR", help="standard library of Python 3.11.7, the text")
    parser.add_argument("--out", type=Path, default=Path("runs/study"), help="folder of the comparisons")
    args = parser.parse_args(arguments)
    with command_line.mistakes(parser):
        if unknown := [name for name in args.names if name not in comparisons.NAMES]:
            raise UserError(f"got {', '.join(unknown)}, expected {expected}")
        text_file = args.out / "python.txt"
        if args.names:
            text.write_text(args.stdlib, text_file)
        for name in args.names:
            measure(name, args.out, text_file)
        pages.update()


if __name__ == "__main__":
    report.run(main)
