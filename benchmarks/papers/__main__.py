"""Reproduces figures and tables of the papers; writes NAME.json, NAME.png and the page NAME.md for each.

NAME is a recipe; `list` shows all recipes. `all` runs every recipe; `kept` repeats those with results in --pages;
`pages` only rewrites pages and plots from the JSON files. `continue` trains the runs of plan.yaml that --pages lacks,
one at a time, and stores each result with its CPU time as soon as the run ends.

If a page in --pages has a block from `<!-- NAME -->` to `<!-- end -->`, the results go there instead of NAME.md.

Completed runs in --out are not repeated, and interrupted ones continue from their last checkpoint.
"""

import argparse
import contextlib
import json
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common import consensus_figure, report, synthetic_files, synthetic_images
from benchmarks.papers import plan, plots, recipe, recipe_runs, result_index, result_pages
from benchmarks.papers.recipe import SCALES, Recipe
from gosgd.launch.argument_parser import Parser
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

RESULTS = Path(__file__).parent.parent.parent / "docs" / "results"

_EXAMPLES = """examples:
  python -m benchmarks.papers figure_2_4 table_3_1 --data-root DIR
  python -m benchmarks.papers continue --data-root DIR
  python -m benchmarks.papers all --scale smoke --out /tmp/thesis

exit codes: 0, success; 1, a recipe was skipped or failed; 2, invalid command line."""

Found = dict[str, Any]


def find(name: str, scale: str, place: recipe_runs.Workplace, picture: Path, fork_server: ForkServer | None) -> Found:
    """Run a recipe at a scale and return the results; without `fork_server` those of its complete runs.

    Raises:
        MissingDataError: data files are missing or damaged.
        RuntimeError: a run failed.
    """
    wanted = recipe.read(name)
    found: Found = {"recipe": name, "scale": scale}
    began = time.perf_counter()
    if wanted.shows == "simulation":
        options = wanted.job | wanted.scales[scale].change  # type: ignore[index]
        machine, cpu_began = report.machine(), time.process_time()
        figures = consensus_figure.figure(picture, **options, title=wanted.source)
        found["rows"] = [
            {"machines": [machine], "figures": figures, "cpu_seconds": round(time.process_time() - cpu_began, 1)}
        ]
    else:
        found["rows"] = recipe_runs.run_recipe(wanted, scale, place, fork_server)
        if not found["rows"]:
            raise RuntimeError("no run is complete")
    report.progress(f"{name}: {time.perf_counter() - began:.0f} s")
    return found


def write(name: str, found: Found, folder: Path) -> None:
    """Write the results as JSON and as plots, and as a page unless another page has a block for them."""
    write_atomically(folder / f"{name}.json", lambda path: path.write_text(json.dumps(found, indent=1) + "\n"))
    has_own_page = name not in result_pages.locations(folder)
    if has_own_page:
        (folder / f"{name}.md").write_text(result_pages.render(name, recipe.read(name), found))
    for view in result_pages.views(name, recipe.read(name), found).values():
        if view.runs and view.recipe.shows != "simulation" and (has_own_page or view.needs_plot):
            plots.draw(view.recipe, found | {"rows": view.runs}, folder / view.picture)


def kept(folder: Path) -> list[tuple[str, Recipe, Found]]:
    """Results in a folder.

    Raises:
        UserError: the folder contains other JSON files, without a page of their name.
    """
    of_other_benchmarks = {page.stem for page in folder.glob("*.md")} - set(recipe.names())
    found = {path.stem: _read(path) for path in sorted(folder.glob("*.json")) if path.stem not in of_other_benchmarks}
    return [(name, recipe.read(name), one) for name, one in found.items()]


def index(folder: Path) -> str:
    """Index of the results in a folder."""
    return result_index.index(folder, {name: found for name, _, found in kept(folder)})


def _read(path: Path) -> Found:
    with contextlib.suppress(ValueError, TypeError):
        found: Found = json.loads(path.read_text())
        if path.stem in recipe.names() and {"scale", "rows"} <= set(found):
            return found
    raise UserError(f"--pages: got {path}, expected a folder without other JSON files")


def rewrite(folder: Path) -> None:
    """Rewrite pages, plots and index of a folder from its JSON files; plots of simulations need a new run."""
    for name, _, found in kept(folder):
        write(name, found, folder)
    update_pages(folder)


def update_pages(folder: Path) -> None:
    """Update the blocks of results in the pages of a folder, and its index."""
    results = {name: found for name, _, found in kept(folder)}
    for page in folder.glob("*.md"):
        page.write_text(result_pages.filled(page.read_text(), results))
    (folder / "README.md").write_text(index(folder))


def _store(name: str, scale: str, place: recipe_runs.Workplace, folder: Path) -> None:
    """Write the results of the runs that are complete so far."""
    if rows := recipe_runs.stored(recipe.read(name), scale, place):
        write(name, {"recipe": name, "scale": scale, "rows": rows}, folder)
        update_pages(folder)


def make(
    wanted: Sequence[tuple[str | plan.Stage, str]],
    given: argparse.Namespace,
    folder: Path,
    fork_server: ForkServer | None,
) -> bool:
    """Run recipes or stages and write results and index; a failure does not stop the following ones.

    Returns:
        Whether all recipes succeeded.
    """
    pretended = synthetic_files.write(given.out / "pretended") if any(scale == "smoke" for _, scale in wanted) else None
    whole = True
    for entry, scale in wanted:
        name = entry if isinstance(entry, str) else entry.recipe
        runs = given.out / scale / (recipe.read(name).runs_of or name)
        runs.mkdir(parents=True, exist_ok=True)
        root = pretended if pretended and scale == "smoke" else given.data_root
        backgrounds = None if scale == "smoke" else given.backgrounds
        reuses_results = given.names[0].lower() != "kept" and (folder / f"{name}.json").is_file()
        earlier = _read(folder / f"{name}.json")["rows"] if reuses_results else ()
        place = recipe_runs.Workplace(runs, root, backgrounds, earlier)
        try:
            if scale == "smoke":
                synthetic_images.write_for(recipe.read(name).job, root)
            if isinstance(entry, str):
                write(name, find(name, scale, place, folder / f"{name}.png", fork_server), folder)
                continue
            place.after_each_run = partial(_store, name, scale, place, folder)
            place.after_each_run()
            if fork_server is not None:
                entry.train(scale, place, fork_server)
        except (recipe_runs.MissingDataError, RuntimeError, UserError) as error:
            what = "is skipped" if isinstance(error, recipe_runs.MissingDataError) else "failed"
            report.progress(f"{name} {what}: {error}")
            whole = False
    update_pages(folder)
    return whole


def main(arguments: list[str] | None = None) -> None:
    """Run the command.

    Raises:
        SystemExit: with the exit codes in `--help`, unless all recipes succeeded.
    """
    parser = _parser()
    given = parser.parse_args(arguments)
    word = given.names[0].lower() if len(given.names) == 1 else "list" if not given.names else ""
    if word == "list":
        for name in recipe.names():
            print(f"{name:<22}{recipe.read(name).title}")
        return
    updates_manual = word in ("kept", "pages") or (word == "continue" and given.scale in (None, "cpu"))
    folder = given.pages or (RESULTS if updates_manual else given.out / (given.scale or "cpu"))
    try:
        there = kept(folder)  # checked before hours of training
        scales = {}
        if word in ("kept", "pages"):
            scales = {name: given.scale or found["scale"] for name, _, found in there}
            if not scales:
                raise UserError(f"--pages: got {folder}, which contains no results; expected a folder with a NAME.json")
        names = {"all": recipe.names(), "continue": []}.get(word, list(scales) or given.names)
        for name in names:
            recipe.read(name)
        for place in (given.out, folder):
            place.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        parser.exit(
            2, f"{parser.prog}: got {error.filename}, expected a folder that can be created: {error.strerror}\n"
        )
    except UserError as error:
        parser.exit(2, f"{parser.prog}: {error}\n")
    if word == "pages":
        rewrite(folder)
        return
    scale = given.scale or "cpu"
    wanted: list[tuple[str | plan.Stage, str]] = [(name, scales.get(name, scale)) for name in names]
    if word == "continue":
        wanted = [(stage, scale) for stage in plan.stages()]
    with contextlib.nullcontext() if given.finished else ForkServer() as fork_server:
        if not make(wanted, given, folder, fork_server):
            raise SystemExit(1)


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="python -m benchmarks.papers",
        description=__doc__,
        epilog=_EXAMPLES,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="recipes; or one of list, all, continue, kept, pages")
    parser.add_argument(
        "--scale",
        choices=SCALES,
        help="size of the runs: smoke, a few steps on small synthetic data, within a minute; cpu, what two cores"
        " can train in minutes or hours, reduced if necessary; paper, full size, for GPUs (default: cpu; with"
        " kept, the scale of the existing results)",
    )
    parser.add_argument(
        "--data-root",
        type=Path,
        default=Path("data"),
        metavar="DIR",
        help="folder with the published files of the data sets (default: %(default)s)",
    )
    parser.add_argument(
        "--backgrounds",
        type=Path,
        metavar="IMAGES",
        help="natural images as backgrounds for MNIST-M: a folder, or an .npz with an array images"
        " (default: backgrounds.npz in the folder of --data-root)",
    )
    parser.add_argument(
        "--out",
        type=Path,
        default=Path("runs/thesis"),
        metavar="DIR",
        help="folder of the training runs, which later commands continue (default: %(default)s)",
    )
    parser.add_argument(
        "--finished", action="store_true", help="start no run; show the results of the runs that are complete"
    )
    parser.add_argument(
        "--pages",
        type=Path,
        metavar="DIR",
        help="folder for JSON, plots and pages (default: a folder per scale in --out;"
        " with continue, kept and pages docs/results)",
    )
    return parser


if __name__ == "__main__":
    report.run(main)
