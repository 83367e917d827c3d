"""Fills the tables of the language-model study, in the manual and in the README, from the stored results."""

from collections.abc import Iterable
from pathlib import Path
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.train_command import ROOT
from benchmarks.papers.result_pages import spread
from benchmarks.study import stored
from benchmarks.study.comparisons import CASES, GOSGD_SEEDS, LARGER_CASE, SERVER_METHODS, best_baseline, reference_of
from benchmarks.time_to_loss import tables
from gosgd.launch.experiments.report.charts import render_verdict
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow, format_range

PAGES = (ROOT / "README.md", ROOT / "docs/results/language_model.md")
_PICTURE = ROOT / "docs/plots/study.png"
_LINKS = {"1gbit": "1 Gbit/s", "120mbit": "120 Mbit/s"}
_WORKERS = {"equal": "equal GPUs", "stragglers": "stragglers"}
_OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
_FAST_CLUSTERS = (
    ["fast network, equal GPUs", "DDP", "none, because DDP ties for first place"],
    ["fast network, stragglers", "GoSGD", "1.8 over plain DDP, on CIFAR-10"],
)
"""The README's rows from docs/results/time_to_accuracy.md."""


def verdicts(case: str) -> list[ComparisonVerdict]:
    """Return a case's comparison of all methods and, if it is stored, that of the best ones with three seeds."""
    return _stored([case, f"{case}_seeds"])


def _stored(names: Iterable[str]) -> list[ComparisonVerdict]:
    return [stored.verdict(name) for name in names if stored.path(name).is_file()]


def rows(case: str) -> dict[str, VerdictRow]:
    """Return a case's rows at equal time by name, each with as many seeds as it has."""
    servers = _stored(f"{case}_{method}" for method in SERVER_METHODS)
    return {row.name: row for verdict in (*verdicts(case), *servers) for row in verdict.rows}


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


def _optimizer(case: str) -> str:
    return case.rpartition("_")[2]


def _gap(row: VerdictRow, reference: str) -> str:
    """Return how far a row ends above DDP at equal tokens."""
    return f"{row.score / stored.verdict(reference).winner.score - 1:+.1%}"


def _speedups_table() -> str:
    lines = []
    for case in CASES:
        gap = _gap(rows(case)[winners(case)[0]], _optimizer(case))
        result = [" or ".join(winners(case)), best_baseline(stored.verdict(case)).method, speedup(case), gap]
        lines.append([_cluster(case), _OPTIMIZERS[_optimizer(case)], *result])
    return report.grid(["cluster", "optimizer", "winner", "best baseline", "speed-up", "gap to DDP"], lines)


def _advice_table() -> str:
    lines = [[_cluster(case), " or ".join(winners(case)), speedup(case)] for case in CASES]
    return report.grid(["your cluster", "use", "speed-up over the best alternative"], [*_FAST_CLUSTERS, *lines])


def _ranking_table(ranked: Iterable[VerdictRow], reference: str) -> str:
    ddp = stored.verdict(reference).winner
    lines = [["*DDP at equal tokens*", "", str(ddp.steps), spread(ddp.scores, 3), ""]]
    for row in sorted(ranked, key=lambda row: row.score):
        name = row.name.replace("as configured", "PowerSGD")  # the job's own exchange has a higher rank
        lines.append([name, row.settings, str(row.steps), spread(row.scores, 3), _gap(row, reference)])
    return report.grid(["method", "settings", "steps", "test loss", "gap to DDP"], lines)


def _sizes_table() -> str:
    """Return the rows that were trained in both sizes, with the same seed."""
    sizes = {"as above": stored.verdict(LARGER_CASE), "four times as large": stored.verdict(f"{LARGER_CASE}_larger")}
    names = [row.name for row in sizes["four times as large"].rows]
    lines = []
    for size, verdict in sizes.items():
        assert verdict.speedup_range
        losses = {row.name: f"{row.score:.3f}" for row in verdict.rows}
        lines.append([size, *(losses[name] for name in names), format_range(*verdict.speedup_range)])
    return report.grid(["model", *names, "speed-up"], lines)


def _micro_batches_table() -> str:
    lines = []
    for case in GOSGD_SEEDS:
        row, ddp = stored.verdict(f"{case}_gosgd").winner, stored.verdict(reference_of(case)).winner
        # With one seed, the gap is that to DDP's run with the same seed, which has the same initial weights and data.
        paired = ddp.scores[: len(row.scores)]
        result = [spread(row.scores, 3), spread(paired, 3), f"{row.score / fmean(paired) - 1:+.1%}"]
        lines.append([_cluster(case), _OPTIMIZERS[_optimizer(case)], *result])
    return report.grid(["cluster", "optimizer", "GoSGD", "DDP at equal tokens", "gap to DDP"], lines)


def _table(name: str) -> str:
    if name in CASES:
        return _ranking_table(rows(name).values(), _optimizer(name))
    if name.removesuffix("_plain") in CASES:
        return _ranking_table(stored.verdict(name).rows, "adamw_plain")
    summaries = {"speedups": _speedups_table, "advice": _advice_table, "sizes": _sizes_table}
    summaries["micro_batches"] = _micro_batches_table
    return summaries[name]() if name in summaries else tables.table(name)


def filled(page: Path) -> str:
    """Return a page with current tables."""
    return report.filled(page.read_text(), _table)


def update() -> None:
    for page in PAGES:
        page.write_text(filled(page))
    _PICTURE.write_bytes(render_verdict(stored.verdict(LARGER_CASE)).png)
