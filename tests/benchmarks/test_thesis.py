"""The recipes that reproduce the papers are valid, one of each kind runs, and their pages are up to date.

Each run trains on synthetic data, in a `gosgd` process started from the fork server.
"""

import json
import math
import re
from pathlib import Path

import pytest

from benchmarks.common import consensus_figure, evaluation_curves, synthetic_files
from benchmarks.papers import __main__ as thesis
from benchmarks.papers import consensus_readings, plots, recipe, recipe_runs, result_index, result_pages
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig

RESULTS = Path(__file__).parent.parent.parent / "docs" / "results"


@pytest.mark.parametrize("name", recipe.names())
def test_every_recipe_is_made_of_jobs(name, tmp_path):
    wanted = recipe.read(name)
    place = recipe_runs.Workplace(tmp_path / "runs" / name, tmp_path, tmp_path)
    for scale in recipe.SCALES:
        tasks = list(recipe.tasks(wanted, scale)) if wanted.shows != "simulation" else []
        assert tasks or wanted.shows == "simulation"
        if wanted.search:
            tasks += [one for task in tasks for one in recipe.candidates(wanted, scale, task.row, task.arm, {})]
        for task in tasks:
            if wanted.measure == "consensus_ratio":
                consensus_readings.Reading(**task.settings["reading"])
                continue
            settings = RunConfig.model_validate(place.located(task, wanted.measure))
            assert settings.run.workers == task.workers
            if wanted.measure == "seconds":
                assert settings.run.checkpoint_every == 0
            elif scale != "smoke":
                assert settings.run.checkpoint_every == "auto"
    assert not wanted.scales["paper"].less


@pytest.mark.slow
@pytest.mark.parametrize("name", recipe.names())
@pytest.mark.in_ci("comparison_digits", "figure_a_2")
def test_a_recipe_runs_and_is_presented(name, tmp_path, capsys):
    thesis.main([name, "--scale", "smoke", "--out", str(tmp_path)])
    said = capsys.readouterr().err
    page = (tmp_path / "smoke" / f"{name}.md").read_text()
    assert page.startswith(f"# {recipe.read(name).title}\n")
    assert "| --- |" in page and "Measured on " in page
    assert "each worker has one thread" in (tmp_path / "smoke" / "README.md").read_text()
    assert (tmp_path / "smoke" / f"{name}.png").read_bytes().startswith(b"\x89PNG")
    assert ": starts" in said or recipe.read(name).shows == "simulation"
    again = {"table_3_1": "table_3_1", "figure_2_4": "figure_2_6"}.get(name)
    if again:
        before = attempts(tmp_path)
        thesis.main([again, "--scale", "smoke", "--out", str(tmp_path)])
        assert attempts(tmp_path) == before, "completed runs are not repeated"
        assert f"({again}.json)" in (tmp_path / "smoke" / f"{again}.md").read_text()
        assert again != name or (tmp_path / "smoke" / f"{name}.md").read_text() == page


def small(steps, **train):
    """Return the tasks of a recipe that has a single run on the digits dataset."""
    job = {
        "data": {"name": "digits", "batch_size": 8},
        "model": {"name": "mlp", "hidden": [8]},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "exchange": {"method": "none"},
        "train": {"steps": steps, **train},
        "run": {"workers": 1, "log_every": 10, "tensorboard": False},
    }
    words = {"title": "Digits", "source": "nobody", "claim": "none", "shows": "table"}
    return list(recipe.tasks(recipe.Recipe(**words, job=job, scales={"cpu": recipe.Extent()}), "cpu"))


@pytest.fixture
def forks():
    with ForkServer() as server:
        yield server


def attempts(folder):
    """Return how many times worker 0 was started, over all runs in `folder`."""
    return len(list(folder.rglob("logs/worker-0/attempt-*")))


@pytest.mark.slow
def test_a_tuned_recipe_selects_its_arm_on_validation_data(tmp_path, forks):
    job = small(20)[0].settings
    arms = {str(rate): {"optimizer": {"lr": rate}} for rate in (1e-6, 0.3, 1e30)}
    words = {"title": "Digits", "source": "nobody", "claim": "none", "shows": "comparison", "tuned": True}
    scales = {"cpu": recipe.Extent(seeds=2)}
    wanted = recipe.Recipe(**words, measure="points", better="low", job=job, arms=arms, scales=scales)
    rows = recipe_runs.run_recipe(wanted, "cpu", recipe_runs.Workplace(tmp_path, tmp_path, None), forks)
    assert [(float(row["arm"]), row["seed"]) for row in rows] == [(0.3, 0), (0.3, 1)]
    assert attempts(tmp_path) == 5
    for folder, split in ((tmp_path / "tuning", "validation"), (tmp_path, "test")):
        assert {json.loads(path.read_text())["held_out"] for path in folder.glob("*/final/summary.json")} == {split}
    elsewhere = recipe_runs.Workplace(tmp_path / "elsewhere", tmp_path, None, rows)
    assert recipe_runs.run_recipe(wanted, "cpu", elsewhere, forks) == rows
    assert attempts(tmp_path) == 5, "stored results need no trials"


def test_stored_runs_of_several_arms_are_shown_at_the_best_mean(tmp_path):
    losses = {"0.004": [math.nan], "0.008": [1.9, 1.9, 1.9], "0.016": [1.8, 2.0, 2.2], "0.032": [2.4]}
    scales = {"cpu": recipe.Extent(seeds=3, rows=["gossip"])}
    wanted = recipe.read("comparison_gpt").model_copy(update={"scales": scales})
    place = recipe_runs.Workplace(tmp_path, tmp_path, None)
    for task in recipe.tasks(wanted, "cpu"):
        if task.seed < len(losses.get(task.arm, ())):
            place.keep(task, task._asdict() | {"figures": {"loss": losses[task.arm][task.seed]}})
    rows = recipe_runs.run_recipe(wanted, "cpu", place, None)
    assert recipe.best_arms(wanted, rows) == {"gossip": "0.008"}
    assert [row["seed"] for row in rows if row["arm"] == "0.008"] == [0, 1, 2]


@pytest.mark.slow
def test_a_run_with_other_settings_is_trained_anew(tmp_path, forks):
    place = recipe_runs.Workplace(tmp_path, tmp_path, None)
    for steps, commands in ((20, 1), (20, 1), (30, 2)):
        (row,) = recipe_runs.run(small(steps), "accuracy", place, forks)
        assert (row["steps"], attempts(tmp_path), len(row["machines"])) == (steps, commands, 1)
        assert "settings" not in row
    (tmp_path / f"{small(30)[0].name}.json").unlink()
    (row,) = recipe_runs.run(small(30), "accuracy", place, None)
    assert (row["steps"], attempts(tmp_path)) == (30, 2), "a complete run directory needs no record"
    assert recipe_runs.run(small(40), "accuracy", place, None) == []
    (task,) = small(40)
    old = {"row": "", "arm": "", "seed": 0, "steps": 20, "figures": 50.0}
    place.keep(task, old)
    assert recipe_runs.run([task], "accuracy", place, forks) == [old], "records without settings are valid"


@pytest.mark.slow
def test_a_recipe_without_its_data_is_skipped(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(synthetic_files, "write", lambda folder: folder)
    names = ["table_5_2", "figure_a_2", "figure_2_6"]
    with pytest.raises(SystemExit) as ended:
        thesis.main([*names, "--scale", "smoke", "--out", str(tmp_path)])
    assert ended.value.code == 1
    said = capsys.readouterr().err
    assert "table_5_2 is skipped: " in said and "figure_2_6 is skipped: " in said and "svhn" in said.lower()
    assert "--data-root" in said and "data.root" not in said
    assert "(figure_a_2.md)" in (tmp_path / "smoke" / "README.md").read_text()


def test_an_unknown_recipe_or_missing_results_are_reported_in_one_line(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(thesis, "RESULTS", tmp_path)
    wrong = {
        ("kept",): "which contains no results; expected a folder with a NAME.json",
        ("pages",): "which contains no results",
        ("figure_2_3", "table_9"): "got recipe 'table_9', expected one of comparison_cifar10",
    }
    for names, why in wrong.items():
        with pytest.raises(SystemExit) as ended:
            thesis.main([*names, "--out", str(tmp_path / "runs")])
        said = capsys.readouterr().err
        assert ended.value.code == 2 and why in said and said.count("\n") == 1
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
@pytest.mark.parametrize("words", [[], ["list"], ["LIST"]])
def test_all_names_are_listed(words, capsys):
    thesis.main(words)
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == recipe.names()


@pytest.mark.nightly
@pytest.mark.slow
def test_the_kept_results_are_made_again_at_their_scale(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(thesis, "RESULTS", tmp_path)
    thesis.main(["figure_a_1", "--scale", "smoke", "--pages", str(tmp_path), "--out", str(tmp_path / "runs")])
    page = tmp_path / "figure_a_1.md"
    made = page.read_text()
    assert "figure 2.3" in made and "--scale smoke" in made
    page.write_text("by hand")
    thesis.main(["pages"])
    assert page.read_text() == made
    page.unlink()
    thesis.main(["kept", "--out", str(tmp_path / "runs")])
    assert page.read_text().partition("\nMeasured")[0] == made.partition("\nMeasured")[0]


@pytest.mark.slow
@pytest.mark.nightly
def test_kept_trains_again_what_the_pages_already_show(tmp_path):
    pages = ["--pages", str(tmp_path / "pages")]
    thesis.main(["figure_5_1", "--scale", "smoke", *pages, "--out", str(tmp_path / "first")])
    thesis.main(["kept", *pages, "--out", str(tmp_path / "second")])
    assert attempts(tmp_path / "second") == attempts(tmp_path / "first") > 0


def test_the_pages_of_results_match_the_stored_metrics():
    results = {name: found for name, _, found in thesis.kept(RESULTS)}
    assert set(results) <= set(result_pages.locations(RESULTS))
    for page in RESULTS.glob("*.md"):
        text = page.read_text()
        assert text == result_pages.filled(text, results), "run `python -m benchmarks.papers pages`"
        assert all((RESULTS / plot).is_file() for plot in re.findall(r"\(([\w-]+\.png)\)", text))


@pytest.mark.parametrize("name", [name for name in recipe.names() if (RESULTS / f"{name}.json").is_file()])
def test_a_recipe_has_the_settings_of_its_stored_runs_and_fixes_the_compensation(name, tmp_path):
    found = json.loads((RESULTS / f"{name}.json").read_text())
    tasks = list(recipe.tasks(recipe.read(name), found["scale"]))
    stored = {row["checksum"] for row in found["rows"] if "checksum" in row}
    place = recipe_runs.Workplace(tmp_path, tmp_path, None, found["rows"])
    assert stored == {row["checksum"] for row in recipe_runs.stored(recipe.read(name), found["scale"], place)}
    exchanges = [task.settings.get("exchange", {}) for task in tasks]
    assert all("compensate" in exchange for exchange in exchanges if exchange.get("method") == "gosgd")


def test_the_index_lists_all_stored_results():
    assert (RESULTS / "README.md").read_text() == thesis.index(RESULTS)
    assert all(f"({page.name})" in thesis.index(RESULTS) for page in RESULTS.glob("*.md") if page.stem != "README")


def test_the_index_has_every_recipe_of_a_paper_and_our_means_beside_its_values(tmp_path):
    of_papers = {name for name in recipe.names() if recipe.read(name).source.startswith(("Thesis", "Variance"))}
    listed = {name for figure in result_index.figures() for name in (figure.recipe, *figure.results)}
    variants = {"figure_a_1", "figure_a_2", "figure_a_3", "figure_2_3_readings", "table_4_1_readings"}
    assert of_papers - listed == variants
    found = {"none": [20.0, 22.0], "REVE": [19.0, 20.0]}
    rows = [
        {"row": "AlexNet", "arm": arm, "seed": seed, "figures": found[arm][seed]} for arm in found for seed in (0, 1)
    ]
    index = result_index.index(tmp_path, {"table_5_1": {"scale": "paper", "rows": rows}})
    assert "| 15.62, 13.92 | [21.0, 19.5](table_5_1.md) | full, 2 seeds |  |" in index
    assert "with REVE (`table_5_2`)" in index.partition("## Not reproduced")[2]


def test_a_derived_recipe_inherits_the_runs_but_not_the_text():
    one, other = recipe.read("table_5_1"), recipe.read("table_5_2")
    assert other.job["data"]["name"] == "svhn" and other.job["optimizer"] == one.job["optimizer"]
    assert (other.arms, other.scales, other.measure) == (one.arms, one.scales, one.measure)
    assert "REVE, one Gaussian" not in other.paper["ResNet"]
    assert not recipe.read("figure_a_2").text and recipe.read("figure_a_2").job["variance"] == 4.0


def test_rows_are_paired_by_seed_and_numbers_are_read_from_names(tmp_path):
    wanted = recipe.read("table_3_1")
    rows = [
        {"row": "30K", "arm": arm, "seed": seed, "figures": value}
        for arm, found in {"Simple CNN": [60.0, 62.0], "MaxMin CNN": [61.0, 64.0]}.items()
        for seed, value in enumerate(found)
    ]
    page = result_pages.table(wanted, {"rows": rows})
    assert "| 30K | 61.0 ± 1.4 (69.98) | 62.5 ± 2.1 (73.81) | +1.5 ± 0.7 (+3.83) |" in page
    rows[1]["seed"] = 2
    incomplete = {"row": "60K", "arm": "MaxMin CNN", "seed": 0, "figures": 65.0}
    assert "(73.81) | +1.0 (+3.83) |" in result_pages.table(wanted, {"rows": [*rows, incomplete]})
    assert [plots.number(name) for name in ("30K", "1,000", "15M")] == [30e3, 1e3, 15e6]


def test_methods_are_compared_at_each_length_or_at_their_best_rate():
    def rows(figure, found):
        return [
            {"row": row, "arm": arm, "seed": seed, "figures": {figure: value, "points": [{"seconds_recorded": 9.0}]}}
            for (row, arm), values in found.items()
            for seed, value in values.items()
        ]

    found = {("fully_sync", "1500"): {0: 60.0, 1: 62.0}, ("gossip", "1500"): {1: 61.0}, ("gossip", "4000"): {0: 70.0}}
    page = result_pages.comparison(recipe.read("comparison_cifar10"), {"rows": rows("accuracy", found)})
    assert "| fully_sync | 61.0 ± 1.4 |  | 9 ± 0 | 2 |\n| gossip | 61.0 | -1.0 | 9 | 1 |" in page
    assert "| 4000 steps |" in page
    wanted = recipe.read("comparison_cifar10").model_copy(update={"tuned": True, "better": "low", "across": "rate"})
    found = {("fully_sync", "0.1"): {0: 2.0}, ("fully_sync", "0.2"): {0: 1.5}, ("gossip", "0.1"): {0: 1.75}}
    page = result_pages.comparison(wanted, {"rows": rows("loss", found)})
    assert "| fully_sync, rate 0.2 | 1.500 |  |" in page and "| gossip, rate 0.1 | 1.750 | +0.250 |" in page


def test_figures_of_another_measure_stand_in_a_table_of_their_own():
    rows = [{"row": "ELU", "arm": arm, "seed": 0, "figures": 90.0} for arm in ("none", "VCL")]
    page = result_pages.table(recipe.read("vcl_table_4"), {"rows": rows})
    assert "| ELU | 90.0 | 90.0 |" in page
    assert "wins on 44 tables" in page and page.endswith("| SELU | 11 | 15 | 28 |")


def test_a_page_names_each_machine_once():
    def footer(rows, **more):
        run = {"row": "30K", "arm": "Simple CNN", "figures": 50.0}
        found = {"scale": "smoke", "rows": [run | {"seed": seed} | row for seed, row in enumerate(rows)], **more}
        return result_pages.render("table_3_1", recipe.read("table_3_1"), found).splitlines()[-1]

    abacus, rule = ({"cpu": cpu, "cpus": 2, "torch": "2.0"} for cpu in ("Abacus", "Old Rule"))
    assert footer([{"machines": [abacus]}, {"machines": [rule, abacus]}]).startswith(
        "Measured on 2 cores of an Abacus, torch 2.0 and 2 cores of an Old Rule, torch 2.0. "
    )
    assert "Abacus" in footer([{}], machine=abacus)
    assert "was not recorded" in footer([{}])


def test_training_losses_stand_at_their_own_step():
    found = [
        {"step": 400, "oldest_step": 200, "seconds": 1.0, "training_loss": 2.0, "test_loss": 2.1},
        {
            "step": 400,
            "oldest_step": 300,
            "evaluated_step": 400,
            "seconds": 2.0,
            "training_loss": 1.0,
            "test_loss": 1.1,
        },
    ]
    assert [one["x"] for one in plots._placed(found, "step", "training_loss").values()] == [200, 400]
    assert [(one["x"], one["test_loss"]) for one in plots._placed(found, "step", "test_loss").values()] == [(400, 1.1)]
    assert [one["x"] for one in plots._placed(found, "seconds", "training_loss").values()] == [2.0]


def test_a_curve_averages_evaluations_of_the_same_step():
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    rows = [
        {"arm": "none", "figures": {"points": [{"step": at, "evaluated_step": at, "test_loss": at} for at in steps]}}
        for steps in ((10, 20, 30), (10, 30))
    ]
    wanted = recipe.read("figure_5_3").model_copy(update={"panels": [("step", "test_loss")]})
    figure = plots.curves(pyplot, wanted, rows)
    (line,) = figure.axes[0].lines
    assert line.get_xydata().tolist() == [[10, 10], [30, 30]]
    pyplot.close(figure)


def test_bars_and_the_marks_of_the_paper_are_differences_from_the_control():
    rows = [{"row": "AlexNet", "arm": arm, "seed": 0, "figures": error} for arm, error in (("none", 50), ("REVE", 48))]
    pyplot = plots.load_pyplot("figures")
    figure = plots.table(pyplot, recipe.read("table_5_1"), rows)
    assert [bar.get_height() for bar in figure.axes[0].patches] == [-2]
    marks = [y for line in figure.axes[0].lines if line.get_marker() == "D" for y in line.get_ydata()]
    assert marks == [pytest.approx(13.92 - 15.62)]
    pyplot.close(figure)


def test_the_clock_of_an_interrupted_run_stands_still_meanwhile(tmp_path):
    # One step per second; killed after step 6 and continued 50 s later from the checkpoint of step 4.
    times = [(2, 102.0), (4, 104.0), (6, 106.0), (6, 158.0), (8, 160.0)]
    (tmp_path / "workers" / "0").mkdir(parents=True)
    with (tmp_path / "workers" / "0" / "metrics.jsonl").open("w") as file:
        for step, at in times:
            file.write(json.dumps({"step": step, "time": at, "loss": at, "samples_per_second": 8}) + "\n")
    figures = {"consensus_error": 0.0, "test_loss": 1.0, "test_accuracy": 0.5}
    with (tmp_path / "metrics.jsonl").open("w") as file:
        for step, at in sorted([*times[1:], (7, 159.0)]):
            file.write(
                json.dumps({"step": step, "time": at, "oldest_step": step, "newest_step": step, **figures}) + "\n"
            )
    (tmp_path / "env.json").write_text('{"job": 1}')
    found = evaluation_curves.points(tmp_path, together=True, batch_size=8)
    assert [(one["step"], one["seconds_recorded"]) for one in found] == [(4, 4.0), (6, 6.0), (7, 7.0), (8, 8.0)]
    assert [one["training_loss"] for one in found] == [104.0, 158.0, None, 160.0], "values of the continued job"


def test_the_level_of_the_last_half_is_that_of_whole_periods():
    # The last 20 of 40 steps are two PerSyn periods at rho = 0.1. Within a period, the error is 7 (workers - 1) times
    # the variance times the steps since the last average, which run from 0 to 9.
    found = consensus_figure.figure(None, repeats=20, dimension=100, steps=40, variance=4.0)
    assert found["PerSyn rho=0.1"]["level"] == pytest.approx(4 * 7 * 4.5, rel=0.02)


def test_synthetic_images_have_a_bright_mark_and_cover_all_classes():
    x, y = synthetic_files.images(40, 10, 32, 3, 0)
    assert x.shape == (40, 3, 32, 32)
    assert all(image.max() >= 200 or (image >= 100).any() for image in x)
    assert sorted(set(y.tolist())) == list(range(10))
