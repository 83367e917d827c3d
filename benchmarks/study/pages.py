"""Fills the tables of the language-model study, in the manual and in the README, from the stored results."""

from collections.abc import Iterable
from pathlib import Path
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread
from benchmarks.study import stored
from benchmarks.study.comparisons import CASES, LARGER_CASE, PLAIN_CASE, best_baseline, optimizer_of
from benchmarks.time_to_loss import tables
from gosgd.launch.experiments.report.charts import render_verdict
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow, format_range

PAGES = (ROOT / "README.md", ROOT / "docs/results/language_model.md")
_PICTURE = ROOT / "docs/plots/study.png"
_LINKS = {"1gbit": "1 Gbit/s", "120mbit": "120 Mbit/s"}
_WORKERS = {"equal": "equal GPUs", "stragglers": "stragglers"}
_OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
_FAST_CLUSTERS = (
    ["fast network, equal GPUs", "DDP", "none, because DDP ties for first place", ""],
    ["fast network, stragglers", "GoSGD", "1.8 over plain DDP, on CIFAR-10", ""],
)
"""The README's rows from docs/results/time_to_accuracy.md."""


def verdicts(case: str) -> list[ComparisonVerdict]:
    """Return a case's comparison of all methods and, if it is stored, that of the best ones with three seeds."""
    return [stored.verdict(name) for name in (case, f"{case}_seeds") if stored.path(name).is_file()]


def rows(case: str) -> dict[str, VerdictRow]:
    """Return a case's rows at equal time by name, each with as many seeds as it has."""
    return {row.name: row for verdict in verdicts(case) for row in verdict.rows}


def winners(case: str) -> list[str]:
    """Return the best row, and those that tie with it."""
    verdict = verdicts(case)[-1]
    return [verdict.best, *verdict.ties]


def speedup(case: str) -> str:
    """Return a range that holds in both comparisons, because only the first has all baselines."""
    lows, highs = zip(*filter(None, (verdict.speedup_range for verdict in verdicts(case))), strict=True)
    return format_range(min(lows), None if None in highs else max(highs))


def _cluster(case: str) -> str:
    link, workers, _ = case.split("_")
    return f"{_LINKS[link]}, {_WORKERS[workers]}"


def _gap(row: VerdictRow, reference: str) -> str:
    """Return how far a row ends above DDP at equal tokens, counting only DDP's runs with the row's seeds."""
    paired = stored.verdict(reference).winner.scores[: len(row.scores)]
    return f"{row.score / fmean(paired) - 1:+.1%}"


def _winners_gap(case: str) -> str:
    return _gap(rows(case)[winners(case)[0]], optimizer_of(case))


def _name(row: str) -> str:
    return row.replace("DDP (as configured)", "DDP (PowerSGD)")  # the job's own exchange has a higher rank


def _speedups_table() -> str:
    lines = []
    for case in CASES:
        result = [
            " or ".join(winners(case)),
            _name(best_baseline(stored.verdict(case)).method),
            speedup(case),
            _winners_gap(case),
        ]
        lines.append([_cluster(case), _OPTIMIZERS[optimizer_of(case)], *result])
    return report.grid(["cluster", "optimizer", "winner", "best baseline", "speed-up", "gap to DDP"], lines)


def _advice_table() -> str:
    lines = [
        [
            f"{_cluster(case)}, {_OPTIMIZERS[optimizer_of(case)]}",
            " or ".join(winners(case)),
            speedup(case),
            _winners_gap(case),
        ]
        for case in CASES
    ]
    titles = ["your cluster", "use", "speed-up over the best alternative", "loss above DDP's after the same data"]
    return report.grid(titles, [*_FAST_CLUSTERS, *lines])


def _ranking_table(ranked: Iterable[VerdictRow], reference: str) -> str:
    ddp = stored.verdict(reference).winner
    lines = [["*DDP at equal tokens*", "", str(ddp.steps), spread(ddp.scores, 3), ""]]
    for row in sorted(ranked, key=lambda row: row.score):
        lines.append([_name(row.name), row.settings, str(row.steps), spread(row.scores, 3), _gap(row, reference)])
    return report.grid(["method", "settings", "steps", "test loss", "gap to DDP"], lines)


def _larger_table() -> str:
    verdict = stored.verdict(f"{LARGER_CASE}_larger")
    assert verdict.speedup_range
    line = [*(f"{row.score:.3f}" for row in verdict.rows), format_range(*verdict.speedup_range)]
    return report.grid([*(row.name for row in verdict.rows), "speed-up"], [line])


def _table(name: str) -> str:
    if name in CASES:
        return _ranking_table(rows(name).values(), optimizer_of(name))
    if name == f"{PLAIN_CASE}_plain":
        return _ranking_table(stored.verdict(name).rows, "adamw_plain")
    summaries = {"speedups": _speedups_table, "advice": _advice_table, "larger": _larger_table}
    return summaries[name]() if name in summaries else tables.table(name)


def filled(page: Path) -> str:
    """Return a page with current tables."""
    return report.filled(page.read_text(), _table)


def update() -> None:
    for page in PAGES:
        page.write_text(filled(page))
    _PICTURE.write_bytes(render_verdict(stored.verdict(LARGER_CASE)).png)
