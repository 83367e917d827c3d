"""The stored results of the language-model study, and the pages that show them."""

import json
import platform
import sysconfig

import pytest
import yaml
from support.commands import main as forked

from benchmarks.study import __main__ as study
from benchmarks.study import comparisons, largest, pages, stored
from gosgd.launch.cli.main import main

STORED = [name for name in comparisons.NAMES if stored.path(name).is_file()]
SMALL_COMPARISON = (
    *("compare", "digits", "train={steps: 4, orthogonalize: false}"),
    *("--bandwidth=1Gbit/s", "--step-time=1s", "--workers=2", "--methods=one gpu"),
)


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_the_pages_show_the_stored_results(page):
    assert "<!-- end -->" in page.read_text()
    assert pages.filled(page) == page.read_text()


def test_all_results_belong_to_the_study():
    assert sorted(file.stem for file in stored.FOLDER.iterdir()) == sorted(STORED)


@pytest.mark.parametrize("name", [name for name in STORED if name.endswith("_tuning") or not name[0].isdigit()])
def test_each_best_learning_rate_is_inside_its_grid(name):
    for row in stored.record(name)["rows"]:
        losses = {rate: float("inf") if loss is None else loss for rate, loss in row["validation_losses"]}
        assert min(losses) < min(losses, key=losses.get) < max(losses)


@pytest.mark.parametrize("name", [name for name in STORED if name.removesuffix("_seeds") in comparisons.CASES])
def test_each_row_of_a_case_has_its_tuned_learning_rate(name):
    verdict, rates = stored.verdict(name), comparisons.tuned_rates(name.removesuffix("_seeds"))
    for row in verdict.rows + verdict.longer_rows:
        assert row.tuned["optimizer.lr"] == rates[row.method], row.name


@pytest.mark.parametrize("name", [name for name in STORED if name.removesuffix("_seeds") in comparisons.CASES])
def test_a_case_gives_values_only_to_its_own_rows(name):
    """Otherwise `gosgd compare` would refuse the command."""
    named = {option.partition(":")[0] for option in comparisons.comparison(name).options if ":" in option}
    assert {"GoSGD"} <= named <= {row.method for row in stored.verdict(name).rows}


@pytest.mark.slow
@pytest.mark.parametrize("case", comparisons.CASES)
@pytest.mark.in_ci("120mbit_stragglers_adamw")
def test_explain_recommends_a_winner_of_each_case(case, capsys):
    assert main(["explain", str(comparisons.FOLDER / f"{case}.yaml"), "--json"]) == 0
    advised = yaml.safe_load(json.loads(capsys.readouterr().out)["link"]["exchange"])["exchange"]
    advised.pop("evaluate", None)  # it changes only the intermediate evaluations
    winners = [row["exchange"] for row in stored.record(case)["rows"] if row["name"] in pages.winners(case)]
    assert any(advised.items() <= exchange.items() for exchange in winners)


@pytest.mark.slow
def test_a_comparison_is_stored_with_its_trials_and_the_python_version(tmp_path, monkeypatch):
    assert forked([*SMALL_COMPARISON, "--tune", "optimizer.lr=0.01,0.1", f"--out={tmp_path / 'a'}"]) == 0
    monkeypatch.setattr(stored, "FOLDER", tmp_path)
    stored.store("digits", tmp_path / "a")
    record = stored.record("digits")
    (row,) = record["rows"]
    trials = sorted(tmp_path.glob("a/tuning/*/final/summary.json"))
    assert row["validation_losses"] == [
        [lr, json.loads(file.read_text())["loss"]] for lr, file in zip((0.01, 0.1), trials, strict=True)
    ]
    assert (record["python"], row["exchange"]["method"]) == (platform.python_version(), "none")
    stored.store("digits_tuning", tmp_path / "a")
    (_, low_rates_loss), (_, high_rates_loss) = row["validation_losses"]
    assert stored.best_rates("digits_tuning") == {"One GPU": 0.01 if low_rates_loss < high_rates_loss else 0.1}


@pytest.mark.slow
def test_a_comparison_without_tuning_is_stored(tmp_path, monkeypatch):
    assert forked([*SMALL_COMPARISON, f"--out={tmp_path / 'a'}"]) == 0
    monkeypatch.setattr(stored, "FOLDER", tmp_path)
    stored.store("digits", tmp_path / "a")
    (row,) = stored.record("digits")["rows"]
    assert (row["seeds"], row["validation_losses"]) == ([0], [])


def test_an_unknown_comparison_is_rejected(capsys):
    with pytest.raises(SystemExit) as ended:
        study.main(["2gbit"])
    assert ended.value.code == 2 and "got 2gbit, expected some of muon, adamw" in capsys.readouterr().err


@pytest.mark.parametrize("options", [[], ["--stdlib", sysconfig.get_path("stdlib")]], ids=["none", "this Python's"])
def test_another_text_is_rejected(options, tmp_path, capsys):
    with pytest.raises(SystemExit) as ended:
        study.main(["muon", "--out", str(tmp_path), *options])
    assert ended.value.code == 2 and "expected the standard library of Python 3.11.7" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("size", largest.SIZES, ids=lambda size: str(size.width))
def test_each_larger_size_has_20_tokens_per_parameter(size, tmp_path):
    model = largest.settings_of_rows(size, tmp_path, "cpu")["GoSGD"]["model"]
    assert (model["layers"], model["width"] % model["heads"]) == (size.layers, 0)
    assert size.tokens / size.parameters == pytest.approx(20, rel=0.05)


@pytest.mark.slow
@pytest.mark.nightly
def test_the_largest_size_that_fits_is_trained(tmp_path):
    largest.main(["--quick", "--device=cpu", f"--json={tmp_path / 'out.json'}"])
    rows = json.loads((tmp_path / "out.json").read_text())["results"]
    assert [row["parameters"] > 10_000 for row in rows] == [True] * 3
    assert len({row["loss"] for row in rows if row["loss"] < 4}) == 3, "guessing gives 5.5"
