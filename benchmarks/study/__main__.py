"""Store finished cases of the language-model study, and update its tables in the manual and the README.

This trains nothing. docs/results/language_model.md has the commands of `gosgd compare` that do.
"""

import json
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, report
from benchmarks.study import pages
from gosgd.launch.argument_parser import Parser
from gosgd.launch.experiments.report.run_reader import RunData, read_all
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.utils.errors import UserError

_DIFFERENT_IN_TRIALS = ("optimizer.lr", "seed", "data.held_out", "run.dir", "run.checkpoint_every", "run.eval_test")


def record(folder: Path) -> dict[str, Any]:
    """Return the verdict of a comparison, with the versions, and each row's settings and tuning trials."""
    if not (folder / "verdict.json").is_file():
        raise UserError(f"got {folder}, which has no verdict.json; expected the --out of a finished `gosgd compare`")
    verdict = json.loads((folder / "verdict.json").read_text())
    trial_dirs = [run.directory.path for run in SweepFolder(folder).trials_folder().runs()]
    trials = read_all(trial_dirs) if trial_dirs else []
    for row in (*verdict["rows"], *verdict["longer_rows"]):
        runs = read_all([folder / name for name in row.pop("runs")])
        own_trials = [trial for trial in trials if _untuned(trial) == _untuned(runs[0])]
        row["seeds"] = [run.config["seed"] for run in runs]
        row["exchange"] = _exchange(runs[0])
        row["validation_losses"] = sorted((run.config["optimizer.lr"], run.summary.get("loss")) for run in own_trials)
    del verdict["text"]  # it names the folder
    environment = runs[0].environment
    return {"case": runs[0].config["name"], "python": environment["python"], **environment["packages"], **verdict}


def _exchange(run: RunData) -> dict[str, Any]:
    return {key.removeprefix("exchange."): value for key, value in run.config.items() if key.startswith("exchange.")}


def _untuned(run: RunData) -> dict[str, Any]:
    return {key: value for key, value in run.config.items() if key not in _DIFFERENT_IN_TRIALS}


def main(arguments: list[str] | None = None) -> None:
    parser = Parser(prog="python -m benchmarks.study", description=__doc__)
    parser.add_argument("folders", nargs="*", type=Path, metavar="DIR", help="the --out of a finished comparison")
    folders = parser.parse_args(arguments).folders
    with command_line.mistakes(parser):
        for case in map(record, folders):
            pages.result_file(case["case"], len(case["rows"][0]["seeds"])).write_text(report.compact_json(case))
    for page in pages.PAGES:
        page.write_text(pages.filled(page))


if __name__ == "__main__":
    report.run(main)
