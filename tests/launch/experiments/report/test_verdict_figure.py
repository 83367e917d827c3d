"""The table and the figure of a comparison show its verdict."""

import pytest

from gosgd.launch.experiments.report.latex_table import verdict_latex_table
from gosgd.launch.experiments.report.verdict import ComparisonVerdict


def row(name, scores, seconds=150, method=None):
    return {
        "name": name,
        "method": method or name,
        "is_baseline": name.startswith(("DDP", "One")),
        "is_control": False,
        "settings": "",
        "steps": 10,
        "simulated_seconds": seconds,
        "bytes_sent": 2e9,
        "score": sum(scores) / len(scores),
        "scores": scores,
        "tuned": {"loop.max_lr": 0.1},
        "tuned_at_edge": ["loop.max_lr"] if name == "PerSyn" else [],
    }


def verdict(**changes):
    entries = {
        "best": "GoSGD",
        "baseline": "One GPU 3x",
        "speedup_range": [2.04, 3.01],
        "provisional": True,
        "ties": [],
        "metric": "loss",
        "higher_is_better": False,
        "budget_seconds": 150,
        "rows": [row("DDP", [2.8]), row("GoSGD", [2.2, 2.3]), row("One GPU", [2.6]), row("PerSyn", [2.4])],
        "longer_rows": [
            row("One GPU 3x", [2.2], 450, "One GPU"),
            row("DDP 2x", [2.6], 300, "DDP"),
            row("One GPU 2x", [2.3], 300, "One GPU"),
        ],
        "text": ["8 workers", "GoSGD is best"],
    }
    return ComparisonVerdict.model_validate(entries | changes)


@pytest.fixture
def plot():
    pytest.importorskip("matplotlib")
    from gosgd.launch.experiments.report.verdict_chart import plot_verdict

    return plot_verdict


def test_the_table_is_sorted_by_score_with_the_longer_runs_below():
    titles, *rows = verdict().table()
    assert titles[2:] == ["loss", "simulated s", "steps", "sent per node", "loop.max_lr"]
    assert [cells[0] for cells in rows] == ["GoSGD", "PerSyn", "One GPU", "DDP", "One GPU 3x", "One GPU 2x", "DDP 2x"]
    assert rows[0][2:] == ["2.2500 ± 0.0707", "150", "10", "2 GB", "0.1"] and rows[1][-1] != "0.1"
    assert verdict(higher_is_better=True).table()[1][0] == "DDP"


def test_the_latex_table_has_the_same_rows_and_escapes_them():
    lines = verdict_latex_table(verdict()).decode().splitlines()
    assert r"\begin{tabular}{lrrrrr}" in lines and lines.count(r"\midrule") == 2
    rows = [line.split(" & ") for line in lines if " & " in line]
    assert [cells[0] for cells in rows] == [cells[0] for cells in verdict().table()]
    assert {len(cells) for cells in rows} == {6} and rows[0][-1] == r"loop.max\_lr \\"


def test_the_figure_names_the_winner_and_the_time_of_the_best_baseline(plot):
    ranking, longer = plot(verdict()).axes
    assert [label.get_text() for label in ranking.get_yticklabels()] == ["GoSGD", "PerSyn", "One GPU", "DDP"]
    assert ranking.get_title("left") == "GoSGD is best at equal time"
    assert longer.get_title("left") == "One GPU needs 2.0 to 3.1 times as long (provisional)"
    (curve,) = (line for line in longer.lines if line.get_label() == "One GPU")
    assert curve.get_xydata().tolist() == [[1, 2.6], [2, 2.3], [3, 2.2]]


def test_the_figure_claims_no_speed_up_that_the_verdict_does_not(plot):
    assert "times" not in plot(verdict(baseline=None, speedup_range=None)).axes[1].get_title("left")
    unreached = plot(verdict(baseline=None, speedup_range=[3, None], provisional=False))
    assert unreached.axes[1].get_title("left") == "Every baseline needs over 3.0 times as long"
    (ranking,) = plot(verdict(best="DDP", ties=["GoSGD"], longer_rows=[], speedup_range=None)).axes
    assert ranking.get_title("left") == "DDP ties for the lead at equal time"
