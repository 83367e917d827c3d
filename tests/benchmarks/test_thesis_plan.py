"""Long experiments: the hyperparameter search, continuing from stored results, and pages of partial results."""

import json

import pytest

from benchmarks.common import consensus_figure
from benchmarks.papers import __main__ as thesis
from benchmarks.papers import consensus_readings, plan, recipe, recipe_runs, result_index, result_pages

NAME = "table_4_1_mlp"
VALIDATION = {"lr 0.01": 60.0, "lr 0.02": 59.0, "lr 0.1, decay 0.99": None}
VALIDATION |= {"weight 0.00005": 61.0, "weight 0.0002": 62.0, "weight 0.001": 63.0}


def search_shade(validation):
    """Return the records of SHADE's first seed, given the results of the candidates that are complete."""

    def results(tasks):
        figures = validation | {"": 70.0}
        records = [
            task._asdict() | {"figures": figures[task.candidate], "also": {}}
            for task in tasks
            if task.candidate in figures
        ]
        return [{key: value for key, value in record.items() if value != ""} for record in records]

    wanted = recipe.read(NAME)
    first = next(task for task in recipe.tasks(wanted, "cpu") if task.arm == "SHADE")
    return recipe_runs.with_search(wanted, "cpu", [first], results)


def test_an_arm_is_tuned_on_validation_data_at_the_best_rate_of_the_control():
    *searched, final = (record["settings"] for record in search_shade(VALIDATION))
    assert [job["data"]["held_out"] for job in searched] == ["validation"] * 6
    assert [job["optimizer"]["lr"] for job in [*searched[3:], final]] == [0.01] * 4
    assert final["regularizers"] == [{"name": "shade", "weight": 0.001}]
    assert (final["data"], final["train"]) == (recipe.read(NAME).job["data"], {"epochs": 100})


@pytest.mark.parametrize(("missing", "complete"), [("lr 0.02", 2), ("weight 0.0002", 5)])
def test_nothing_is_selected_from_an_incomplete_search(missing, complete):
    records = search_shade({label: value for label, value in VALIDATION.items() if label != missing})
    assert ["candidate" in record for record in records] == [True] * complete


def test_a_search_fails_if_every_candidate_diverges():
    with pytest.raises(RuntimeError, match="all candidates of none"):
        search_shade(dict.fromkeys(VALIDATION))


def test_the_plan_names_existing_arms_with_equal_tuning_budgets():
    for stage in plan.stages():
        wanted = recipe.read(stage.recipe)
        assert set(stage.arms or ()) <= set(wanted.arms)
        assert plan.Stage(recipe=stage.recipe) in plan.stages(), "some stage completes the recipe"
        if wanted.search:
            assert len({len(wanted.search.candidates[arm]) for arm in wanted.arms}) == 1


def test_partial_results_show_what_is_missing_and_exclude_validation_runs(tmp_path):
    results = {NAME: {"scale": "cpu", "rows": search_shade(VALIDATION)}}
    foreign = "<!-- another benchmark -->\nits table\n<!-- end -->"
    page = result_pages.filled(f"<!-- {NAME} -->\n<!-- end -->\n{foreign}", results)
    assert "| none | lr 0.01 | not run | 64.68 |  | 0 |" in page
    assert "| SHADE | weight 0.001 | 70.0 | 70.45 |  | 1 |" in page
    assert NAME not in result_index.index(tmp_path, results), "the table has the seeds, and the index is no work queue"
    assert "decay 0.99: diverged" in page and page.endswith(foreign)
    assert "Not run." in result_pages.filled(f"<!-- {NAME} table_4_2 -->\n<!-- end -->", results)
    assert "| 64.68, 70.45 | not run |" in result_index.index(tmp_path, results)


@pytest.mark.nightly
@pytest.mark.slow
def test_another_machine_continues_from_the_stored_results_alone(tmp_path, monkeypatch):
    def continued(out, arms, *options):
        monkeypatch.setattr(plan, "stages", lambda: [plan.Stage(recipe=NAME, arms=arms)])
        thesis.main(["continue", "--scale", "smoke", "--pages", str(pages), "--out", str(tmp_path / out), *options])
        return json.loads((pages / f"{NAME}.json").read_text())["rows"]

    pages = tmp_path / "pages"
    first = continued("first", ["none"])
    assert set(first[-1]["also"]) == {"binary", "densities", "reve_losses"}
    assert continued("second", None, "--finished") == first
    second = continued("second", None)
    assert len(second) == 8 and all(run in second for run in first)
    assert [log.parts[-4].split("-")[1] for log in (tmp_path / "second").rglob("worker-0/attempt-*")] == ["REVE"] * 4
    assert all(run["cpu_seconds"] > 0 for run in second)


def test_the_covariance_model_agrees_with_the_simulator_and_a_closed_form():
    simulated = consensus_figure.figure(None, repeats=20, dimension=50, steps=100)
    published = consensus_readings.Reading()
    gossip = consensus_readings.gossip_error(published, 0.4, 3000, seed=0)
    assert gossip == pytest.approx(simulated["GoSGD rho=0.4"]["level"], rel=0.1)
    assert consensus_readings.persyn_error(published, 0.1, 100) == pytest.approx(7 * 4.5)
    # A local step adds 1 - 1 / M to the error. With probability rho, averaging then removes 1 / (M - 1) of the earlier
    # error and half of that step's variance. The two balance in the steady state.
    pairwise = consensus_readings.Reading(mixing="symmetric", random_clock=True)
    error = consensus_readings.gossip_error(pairwise, 0.4, 3000, seed=0)
    assert error == pytest.approx(7 * (7 / 8 / 0.4 - 1 / 2), rel=0.05)
