"""Reports group runs by config, and their tables and error bands match the logged metrics."""

import csv
import json
import sys

import numpy as np
import pytest
import yaml

from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.colors import group_color
from gosgd.launch.experiments.report.curves import average_curves, evaluation_curve
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.latex_table import latex_table
from gosgd.launch.experiments.report.page import render_html, write_comparison
from gosgd.launch.experiments.report.run_reader import PlannedRun, read_all, read_sweep_runs
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.comparison import read_runs

GOSSIP = {"method": "gosgd", "rho": 0.1, "peers": "uniform"}
PERSYN = {"method": "persyn", "rho": None, "tau": 10}


def write_lines(path, lines):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def write_run(path, loss=1.0, error=0.5, steps=(10, 20, 30), times=(1, 2, 3), summary=(), **config):
    """Write a fake run of two workers, which send 100 and 300 bytes in the second before each metrics record."""
    config = {"name": path.name, "seed": 0, "exchange": GOSSIP, "regularizers": []} | config
    config["run"] = {"dir": str(path), "log_every": 10}
    lines = [{"step": step, "job_step": step, "time": 1000 + time} for step, time in zip(steps, times, strict=True)]
    for rank, sent in enumerate((100, 300)):
        own = {"seconds": 1.0, "new_sent_bytes": sent, "loss": loss, "test_loss": loss + 1 + rank}
        write_lines(path / f"workers/{rank}/metrics.jsonl", [line | own for line in lines])
    shared = {"consensus_error": error, "step_shares": [0.9, 0.1]}
    evaluations = [line | shared | {"test_loss": loss * part} for line, part in zip(lines, (3, 2, 1), strict=True)]
    write_lines(path / "metrics.jsonl", evaluations)
    summary = {"job": 0, "steps": 30, "seconds": 3.5, "loss": loss, "diverged": False} | dict(summary)
    write_lines(path / "final/summary.json", [summary])
    write_lines(path / "env.json", [{"job": summary["job"], "workers": 2}])
    (path / "config.resolved.yaml").write_text(yaml.safe_dump(config, sort_keys=False))
    return config


def rows_of(content):
    return list(csv.DictReader(content.decode("utf-8-sig").splitlines()))


def figures(name, folder):
    pytest.importorskip("matplotlib")
    from gosgd.launch.experiments.report import charts

    return charts.draw_chart(name, group_runs(read_all([folder])))


@pytest.mark.parametrize(
    ("configs", "keys", "labels"),
    [
        ([{}, {"exchange": PERSYN}], ["exchange.method"], ["gosgd", "persyn"]),
        (
            [{}, {"exchange": GOSSIP | {"rho": 0.5}}, {"exchange": PERSYN}],
            ["exchange.method", "exchange.rho"],
            ["gosgd, rho=0.1", "gosgd, rho=0.5", "persyn"],
        ),
        (
            [{}, {"regularizers": [{"name": "shade", "weight": 1}]}],
            ["regularizers.0.name"],
            ["no regularizers", "shade"],
        ),
        (
            [{"exchange": GOSSIP | {"compress": {"name": "modulo"}}}, {"exchange": GOSSIP | {"compress": "int8"}}],
            ["exchange.compress.name", "exchange.compress"],
            ["modulo", "compress=int8"],
        ),
        ([{"train": {"clip": None}}, {"train": {"clip": 1.0}}], ["train.clip"], ["no train.clip", "clip=1.0"]),
        (
            [{"exchange": GOSSIP | {"rho": 0.5}, "model": {"name": "cnn"}}, {"model": {"name": "mlp"}}],
            ["model.name", "exchange.rho"],
            ["cnn", "mlp"],
        ),
        ([{}, {}], ["first run"], ["0-0", "1-0"]),
    ],
)
def test_groups_are_labeled_by_differing_config_keys(tmp_path, configs, keys, labels):
    for number, config in enumerate(configs):
        for seed in (0, 1):
            write_run(tmp_path / f"{number}-{seed}", seed=seed, **config)
    groups = group_runs(read_all([tmp_path]))
    assert [group.label for group in groups] == labels
    assert list(groups[0].settings) == keys
    assert all([run.config["seed"] for run in group.runs] == [0, 1] for group in groups)


def test_group_mean_excludes_and_counts_runs_without_results(tmp_path):
    losses = [0.3, 0.5, 1.0]
    for seed, loss in enumerate(losses):
        write_run(tmp_path / f"a{seed}", loss, seed=seed)
    write_run(tmp_path / "a3", 99.0, seed=3, summary={"diverged": True})
    write_run(tmp_path / "b", exchange=PERSYN)
    groups = group_runs(read_all([tmp_path]))
    first, single = rows_of(tables.groups_csv(groups))
    assert float(first["loss_mean"]) == pytest.approx(np.mean(losses))
    assert float(first["loss_std"]) == pytest.approx(np.std(losses, ddof=1))
    assert (first["count"], first["left_out"], single["loss_std"]) == ("3", "1 diverged", "")
    assert tables.group_rows(groups)[1][:3] == ["gosgd", "3 of 4 (1 diverged)", "0.6000 ± 0.3606"]
    assert len(groups[0].plotted_runs) == 3


def test_mean_curve_of_runs_with_different_lengths_ends_at_mean_of_final_values(tmp_path):
    write_run(tmp_path / "a", 1.0)
    write_run(tmp_path / "b", 3.0, steps=(10, 20, 32), times=(1, 4, 7), seed=1)
    mean, deviation = average_curves(
        [evaluation_curve(run, "test_loss") for run in read_all([tmp_path])], are_complete=True
    )
    assert np.array(mean).tolist() == [[10, 20, 31], [1, 3, 5], [200, 400, 600], [6, 4, 2]]
    assert deviation == pytest.approx(np.std([[3, 2, 1], [9, 6, 3]], axis=0, ddof=1))


@pytest.mark.parametrize(("event", "seconds"), [("leave", 3), ("restart_all", 500)])
def test_elapsed_time_includes_downtime_of_automatic_restart_but_not_manual_resume(tmp_path, event, seconds):
    write_run(tmp_path, times=(1, 2, 500), summary={"job": 1, "seconds": 1.0})
    write_lines(tmp_path / "events.jsonl", [{"time": 1002.5, "event": event, "worker": 0}])
    (run,) = read_all([tmp_path])
    assert evaluation_curve(run, "test_loss").seconds.tolist() == [1, 2, seconds]
    assert tables.run_results(run)["seconds_of_all_jobs"] == seconds


def test_sent_bytes_are_unknown_for_legacy_run(tmp_path):
    write_run(tmp_path)
    path = tmp_path / "workers/0/metrics.jsonl"
    path.write_text(path.read_text().replace('"new_sent_bytes": 100, ', "", 1))
    (run,) = read_all([tmp_path])
    assert run.sent_bytes is None
    assert np.isnan(evaluation_curve(run, "test_loss").sent_bytes).all()


def test_user_strings_are_escaped_in_csv_and_html(tmp_path):
    write_run(tmp_path / "=1+1", -2.0, data={"path": "@SUM(1,2)"}, summary={"+own": 1})
    write_run(tmp_path / "größer", data={"path": '<script>"'})
    runs = read_all([tmp_path])
    first, second = rows_of(tables.runs_csv(runs))
    assert [first[key] for key in ("run", "data.path", "loss", "'+own")] == ["'=1+1", "'@SUM(1,2)", "-2.0", "1"]
    assert (second["run"], second["data.path"]) == ("größer", '<script>"')
    assert "<script" not in render_html(runs, [])


def test_a_sweep_has_rows_for_runs_that_never_started_and_needs_no_matplotlib(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    config = write_run(tmp_path / "0")
    planned = [
        PlannedRun(tmp_path / "1", config | {"seed": 1}, {"seed": 1}, "mine", "failed"),
        PlannedRun(tmp_path / "0", config, {"seed": 0}, "mine"),
    ]
    assert "1 of 2 (1 failed)" in write_comparison(read_sweep_runs(planned), tmp_path)
    rows = rows_of((tmp_path / "runs.csv").read_bytes())
    assert [(row["variant"], row["seed"], row["state"], row["loss"]) for row in rows] == [
        ("mine", "1", "failed", ""),
        ("mine", "0", "finished", "1.0"),
    ]
    assert "matplotlib is not installed" in (tmp_path / "report.html").read_text()


def test_terminal_summary_ranks_by_mean_over_seeds(tmp_path):
    write_run(tmp_path / "a", loss=0.5, seed=0, summary={"accuracy": 0.7})
    write_run(tmp_path / "b", loss=0.6, seed=1, summary={"accuracy": 0.9})
    write_run(tmp_path / "c", loss=0.1, seed=2, summary={"accuracy": 1.0, "interrupted": True})
    write_run(tmp_path / "d", loss=0.7, exchange=PERSYN, summary={"accuracy": 0.85})
    *_, accuracy, loss = tables.terminal_table(group_runs(read_all([tmp_path]))).splitlines()
    assert accuracy == "highest mean test accuracy: persyn (85.00%, consensus model)"
    assert loss.startswith("lowest mean test loss: gosgd (0.5500, consensus model, 2 of 3 runs)")


def test_terminal_summary_names_all_variants_with_the_best_mean(tmp_path):
    write_run(tmp_path / "a", loss=0.5, summary={"accuracy": 0.9})
    write_run(tmp_path / "b", loss=0.7, exchange=PERSYN, summary={"accuracy": 0.9})
    *_, accuracy, loss = tables.terminal_table(group_runs(read_all([tmp_path]))).splitlines()
    assert accuracy.endswith(": a (90.00%, consensus model) ties with b (90.00%, consensus model)")
    assert "ties" not in loss


def test_table_and_axis_labels_include_model_and_data_split(tmp_path):
    for seed in (0, 1):
        write_run(tmp_path / str(seed), seed=seed, data={"held_out": "validation"})
    row = dict(zip(*tables.group_rows(group_runs(read_all([tmp_path]))), strict=True))
    assert row["consensus model: validation loss"] == "1.0000 ± 0.0000"
    assert row["local models: validation loss"] == "2.5000 ± 0.0000"
    assert row["sent/worker"] == "600 B"
    assert figures("local-models", tmp_path)[0].axes[0].get_ylabel() == "local models:\nvalidation loss"

    write_run(tmp_path / "2")
    text = tables.terminal_table(group_runs(read_all([tmp_path])))
    assert "(validation)" in text and "(test)" in text and "lowest" not in text


def test_local_metrics_are_averaged_only_if_all_workers_have_evaluated(tmp_path):
    write_run(tmp_path / "a")
    for rank, steps in enumerate([(10, 20, 30), (20, 30)]):
        own = {"seconds": 1.0, "new_sent_bytes": 100, "eval_count": 1 + 2 * rank, "test_loss": 4.0 * rank}
        lines = [
            own | {"step": at, "job_step": at, "eval_step": at, "eval_final": at == 30, "time": 1000 + at / 10 + rank}
            for at in steps
        ]
        write_lines(tmp_path / f"a/workers/{rank}/metrics.jsonl", lines)
    straggling = read_all([tmp_path])[0].local.lines[0]
    assert (straggling["step"], straggling["time"], straggling["test_local_loss"]) == (10, 1003, 3.0)

    write_lines(tmp_path / "a/events.jsonl", [{"event": "failure", "worker": 1, "time": 1000.5}])
    runs = read_runs([tmp_path], Target.parse("local_loss=3"))
    curve = [(row["step"], row["seconds"], row["loss"], row["local_loss"]) for row in rows_of(tables.curves_csv(runs))]
    assert curve == [("10", "1.0", "3.0", ""), ("20", "2.0", "2.0", "3.0"), ("30", "3.0", "1.0", "3.0")]
    assert tables.run_results(runs[0])["seconds_to_target"] == 3.0  # when the slower worker reached the target
    assert "lack a worker: 1 in a" in tables.terminal_table(group_runs(runs))


def test_the_latex_table_escapes_names(tmp_path):
    write_run(tmp_path / "[a]_b & 5% τ<1 \\x")
    text = latex_table(group_runs(read_all([tmp_path]))).decode()
    assert r"{[}a{]}\_b \& 5\% $\tau$$<$1 \textbackslash{}x & 1 & 1.0000 & 2.5000 & 600 B \\" in text


@pytest.mark.slow
def test_comparison_plots_are_saved_as_column_width_pdfs(tmp_path):
    pytest.importorskip("matplotlib")
    for seed in (0, 1):
        write_run(tmp_path / str(seed), seed=seed)
    write_comparison(read_all([tmp_path]), tmp_path)
    for name in ("final-consensus-model-test-loss", "local-models-test-loss-by-global-step", "losses"):
        assert b"/MediaBox [ 0 0 234 " in (tmp_path / f"report-figures/{name}.pdf").read_bytes()
    assert len(read_all(list(tmp_path.iterdir()))) == 2


def test_plot_colors_are_unique():
    assert len(set(map(group_color, range(300)))) == 300


@pytest.mark.slow
def test_legends_match_curve_colors_and_do_not_overlap_axes(tmp_path):
    errors = {f"_run{number}": float(number**3) for number in range(12)}
    for name, error in errors.items():
        write_run(tmp_path / name, error=error)
    write_run(tmp_path / "_run0-unmeasured", error=None)
    colors = {group.label: group_color(group.number) for group in group_runs(read_all([tmp_path]))}
    seen = {}
    for figure in figures("consensus-error", tmp_path):
        figure.draw_without_rendering()
        (legend,) = figure.legends
        assert not any(legend.get_window_extent().overlaps(axis.get_tightbbox()) for axis in figure.axes)
        assert figure.axes[0].get_ylim()[0] < 0, "an error of 0 is visible"
        for text, handle in zip(legend.get_texts(), legend.get_lines(), strict=True):
            assert handle.get_color() == colors[text.get_text()]
            (curve,) = (line for line in figure.axes[0].get_lines() if line.get_color() == handle.get_color())
            seen[text.get_text()] = curve.get_ydata()[0]
    assert seen == errors


@pytest.mark.slow
def test_data_partition_plots_show_class_counts_share_of_steps_and_per_worker_metrics(tmp_path):
    write_run(tmp_path)
    shards = [{"samples": 10, "classes": [9, 1, 0]}, {"samples": 30, "classes": [0, 5, 25]}]
    write_lines(tmp_path / "shards.json", [{"class_names": ["cat", "dog", "$^$"], "shards": shards}])
    classes, shares, _ = figures("shards", tmp_path)[0].axes
    assert classes.images[0].get_array().T.tolist() == [shard["classes"] for shard in shards]
    assert [label.get_text() for label in classes.get_yticklabels()] == ["cat", "dog", "$^$"]
    bars = {one.get_label(): list(one.datavalues) for one in shares.containers}
    assert bars == {"of the samples": [0.25, 0.75], "of the steps": [0.9, 0.1]}
    ends = {line.get_label(): line.get_ydata()[-1] for line in figures("own-models", tmp_path)[0].axes[0].get_lines()}
    assert ends == {"worker 0": 2, "worker 1": 3, "consensus": 1}


@pytest.mark.slow
def test_diverged_run_does_not_set_y_limits_when_other_runs_finished(tmp_path):
    write_run(tmp_path / "diverged", 1e30, summary={"diverged": True})
    assert figures("training", tmp_path)[0].axes[0].get_ylim()[1] > 1e30
    write_run(tmp_path / "finished")
    assert figures("training", tmp_path)[0].axes[0].get_ylim()[1] < 10


@pytest.mark.slow
@pytest.mark.parametrize(("after", "drawn"), [(0.0, [0.5]), (0.2, [0.5, 0.2])])
def test_post_exchange_consensus_error_is_plotted_in_separate_panels(tmp_path, after, drawn):
    write_run(tmp_path)
    line = {"step": 10, "time": 1001, "consensus_error": 0.5, "consensus_error_after_exchange": after}
    write_lines(tmp_path / "metrics.jsonl", [line])
    (figure,) = figures("consensus-error", tmp_path)
    assert [axis.get_lines()[0].get_ydata()[0] for axis in figure.axes[::3]] == drawn


def test_a_run_that_stopped_early_is_ranked_by_its_best_model(tmp_path):
    best = {"step": 10, "metric": "loss", "eval_samples": None, "metrics": {"loss": 0.25}}
    write_run(tmp_path / "a", loss=2.0, summary={"best": best, "stopped_early": True})
    write_run(tmp_path / "b", loss=1.0, exchange=PERSYN)
    runs = read_all([tmp_path])
    lines = tables.terminal_table(group_runs(runs)).splitlines()
    assert [line.split()[-4:-2] for line in lines[2:4]] == [["0.2500", "10"], ["-", "-"]]
    assert lines[-2] == "stopped early: a at step 30"
    assert lines[-1] == "lowest mean test loss: a (0.2500, best model), b (2.5000, local models)"
    assert [row["best_loss"] for row in rows_of(tables.runs_csv(runs))] == ["0.25", ""]
    assert rows_of(tables.groups_csv(group_runs(runs)))[0]["best_loss_mean"] == "0.25"
    assert all(text in render_html(runs[:1], []) for text in ("a (stopped early)", "0.2500"))


def test_small_results_keep_their_significant_digits(tmp_path):
    for seed in (1, 3):
        write_run(tmp_path / str(seed), seed=seed, loss=seed * 1e-7)
    text = tables.terminal_table(group_runs(read_all([tmp_path])))
    assert "2.000e-07 ± 1.414e-07" in text and "(2.000e-07, consensus model)" in text


def test_characters_that_latex_or_the_plot_font_lack_are_named(tmp_path, capsys):
    write_run(tmp_path / "基线 größer ϵ ≈ ∇")
    write_comparison(read_all([tmp_path]), tmp_path, plots=False)
    assert "cannot typeset 基 线 in" in capsys.readouterr().err
    assert r"$\epsilon$ $\approx$ $\nabla$" in (tmp_path / "table.tex").read_text()
    pytest.importorskip("matplotlib")
    from gosgd.launch.experiments.report.charts import missing_glyphs

    assert missing_glyphs("基线 größer ϵ ≈ ∇") == ["基", "线"]


def test_the_conclusion_mentions_a_longer_time_and_the_page_its_cluster(tmp_path):
    simulate = {"step_time": [1, 1, 2.5], "bandwidth": "1Gbit/s", "latency": "5ms", "jitter": 0.5}
    for name, loss, seconds, exchange in (("ddp", 0.5, 1300, PERSYN), ("gossip", 0.6, 100, GOSSIP)):
        write_run(tmp_path / name, loss, summary={"simulated_seconds": seconds}, simulate=simulate, exchange=exchange)
        stats = {"lr_factor": 1.6} if name == "gossip" else {"orthogonalizes": 1}
        for path in (tmp_path / name).rglob("metrics.jsonl"):
            lines = map(json.loads, path.read_text().splitlines())
            write_lines(path, [line | {"simulated_seconds": line["step"], "exchange": stats} for line in lines])
    runs = read_all([tmp_path])
    text = tables.terminal_table(group_runs(runs))
    assert "ddp (0.5000, consensus model), but it took 13.0 times as long as gossip (0.6000" in text
    assert "ddp orthogonalizes" in text and "gossip multiplies the learning rate by 1.6" in text
    assert "set simulate.model_size" in text
    first_screen = render_html(runs, []).partition("<table>")[0]
    assert "1 Gbit/s, 5 ms latency, steps of 1 s or 2.5 s with random stragglers" in first_screen
