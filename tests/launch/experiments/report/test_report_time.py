"""Reports separate simulated from wall-clock time, and give the time and bytes needed to reach a target."""

import pytest
from support.run_files import lines
from test_report_groups import figures, rows_of, write_lines, write_run

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.curves import evaluation_curve
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.latex_table import latex_table
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.supervisor.progress import format_evaluation


def write_simulated_run(path, deviations=(), **options):
    """Write a run like `write_run`, with ten simulated seconds per step."""
    write_run(path, simulate={"step_time": 10}, summary={"simulated_seconds": 300, "deviations": deviations}, **options)
    for file in path.rglob("metrics.jsonl"):
        write_lines(file, [line | {"simulated_seconds": 10 * line["step"]} for line in lines(file)])
    write_lines(path / "workers/0/timeline.json", [{"compute": [[0, 10], [14, 24]], "send": [[11, 14]]}])


def test_simulated_and_wall_clock_time_have_separate_axes_and_columns(tmp_path):
    write_run(tmp_path / "real")
    write_simulated_run(tmp_path / "simulated")
    (figure,) = figures("consensus-error", tmp_path)
    drawn = {axis.get_xlabel(): [list(line.get_xdata()) for line in axis.get_lines()] for axis in figure.axes}
    assert drawn["simulated seconds"] == [[100, 200, 300]]
    assert drawn["wall-clock seconds"] == [[1, 2, 3]]
    rows = rows_of(tables.runs_csv(read_runs([tmp_path], Target.parse("loss=2"))))
    keys = ("seconds_to_target", "simulated_seconds_to_target", "bytes_to_target")
    assert [[row[key] for key in keys] for row in rows] == [["2.0", "", "400.0"], ["", "200", "400.0"]]


def test_the_table_tells_which_seeds_missed_the_target_or_were_disturbed(tmp_path):
    write_simulated_run(tmp_path / "good", seed=0, loss=1.0)
    write_simulated_run(tmp_path / "bad", seed=1, loss=5.0, deviations=[{"step": 3, "reason": "worker 1 failed"}])
    partly, never = (
        tables.terminal_table(group_runs(read_runs([tmp_path], Target.parse(text)))) for text in ("loss=2", "loss=0.1")
    )
    assert "200.00 (1 not reached)" in partly
    assert "a failure or a resume: bad" in partly
    assert never.count("not reached") == 2


def test_tables_without_a_target_show_the_bytes(tmp_path):
    write_simulated_run(tmp_path / "run")
    groups = group_runs(read_runs([tmp_path]))
    for text in tables.terminal_table(groups), latex_table(groups).decode():
        assert "sent/worker" in text and "600 B" in text


def test_steps_that_a_restart_has_repeated_count_once(tmp_path):
    write_simulated_run(tmp_path / "run")
    for file in tmp_path.rglob("metrics.jsonl"):
        write_lines(file, [*(line | {"time": line["time"] - 10} for line in lines(file)[:2]), *lines(file)])
    (run,) = read_runs([tmp_path])
    assert run.seconds(run.evaluations) == [100, 200, 300]
    assert run.sent_bytes == 600


def test_a_curve_does_not_jump_when_a_straggler_evaluates_earlier_steps_again(tmp_path):
    write_simulated_run(tmp_path / "run")
    first, second, last = lines(tmp_path / "run/metrics.jsonl")
    late = first | {"time": second["time"] + 0.5, "simulated_seconds": 250}
    write_lines(tmp_path / "run/metrics.jsonl", [first, second, late, last])
    assert evaluation_curve(*read_runs([tmp_path]), "test_loss").seconds.tolist() == [100, 200, 300]


def test_the_timeline_shows_computing_waiting_and_sending(tmp_path):
    write_simulated_run(tmp_path / "run")
    ((axis,),) = (figure.axes for figure in figures("timeline", tmp_path))
    bars = {one.get_label(): [[*path.get_extents().intervalx] for path in one.get_paths()] for one in axis.collections}
    assert bars == {"waiting": [[0, 24]], "computing": [[0, 10], [14, 24]], "sending": [[11, 14]]}


@pytest.mark.parametrize(
    ("text", "meaning"),
    [("accuracy=90%", "accuracy>=0.9"), ("test_loss=0.3", "loss<=0.3"), ("recall@5 >= 1e-1", "recall@5>=0.1")],
)
def test_target_infers_whether_its_metric_is_maximized(text, meaning):
    assert str(Target.parse(text)) == meaning


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("0.9", "METRIC=VALUE"),
        ("loss=nan", "METRIC=VALUE"),
        ("accuracy=90", "90%"),
        ("accuracy>=90", "90%"),
        ("f1=1", "f1>=1"),
        ("mae=1", "loss"),
    ],
)
def test_an_unclear_target_is_rejected(text, fix, tmp_path, capsys):
    write_run(tmp_path / "run")
    assert main(["report", str(tmp_path), "--target", text]) == 2
    assert fix in capsys.readouterr().err


def test_the_bundled_sweep_runs_five_methods_and_both_controls_on_the_same_cluster():
    runs = combinations("stragglers", [])
    methods = {run.loaded.config.exchange.method for run in runs}
    assert methods == {"gosgd", "persyn", "fully_sync", "easgd", "downpour", "none"}
    assert {run.loaded.config.run.workers for run in runs if run.loaded.config.exchange.method == "none"} == {1, 8}
    ((cluster, target),) = {(run.loaded.config.simulate, run.target) for run in runs}
    assert cluster.jitter and cluster.bandwidth and target.metric == "accuracy"


@pytest.mark.parametrize(("text", "reached"), [("=99.9%", 0.999), (" ≥ 0.999", 0.999), (">0.999", 1)])
def test_an_equal_value_reaches_a_target_unless_it_is_strict(text, reached):
    target = Target.parse(f"accuracy{text}")
    assert Target.parse(str(target)) == target
    assert target.first_eval_reaching([{"test_accuracy": 0.999}, {"test_accuracy": 1}]) == {"test_accuracy": reached}


def test_a_late_evaluation_is_shown_at_the_step_of_its_weights(tmp_path):
    write_run(tmp_path / "run")
    config = tmp_path / "run/config.resolved.yaml"
    config.write_text(config.read_text().replace("log_every: 10", "eval_every: 5"))
    first, *others = lines(tmp_path / "run/metrics.jsonl")
    write_lines(tmp_path / "run/metrics.jsonl", [first | {"oldest_step": 16}, *others])
    assert [line["step"] for line in read_runs([tmp_path])[0].evaluations] == [15, 20, 30]


def test_a_point_has_the_step_and_time_of_its_newest_weights(tmp_path):
    write_run(tmp_path / "run")
    config = tmp_path / "run/config.resolved.yaml"
    config.write_text(config.read_text().replace("log_every: 10", "eval_every: 5"))
    first, *others = lines(tmp_path / "run/metrics.jsonl")
    first |= {"oldest_step": 10, "weights_step": 16, "weights_age_s": 0.25}
    write_lines(tmp_path / "run/metrics.jsonl", [first, *others])
    (run,) = read_runs([tmp_path])
    assert (run.evaluations[0]["step"], run.seconds(run.evaluations)[0]) == (15, 0.75)


def test_the_partial_consensus_error_of_an_earlier_release_is_hidden(tmp_path):
    write_run(tmp_path / "run", summary={"consensus_error": 0.5, "job": 1})
    *others, last = lines(tmp_path / "run/metrics.jsonl")
    others[0]["workers"] = 1  # may be complete, because the run could have been resumed with more workers
    write_lines(tmp_path / "run/metrics.jsonl", [*others, last | {"workers": 1}])
    runs = read_runs([tmp_path])
    assert [row["consensus_error"] for row in rows_of(tables.curves_csv(runs))] == ["0.5", "0.5", ""]
    assert [row["consensus_error"] for row in rows_of(tables.runs_csv(runs))] == [""]
    assert "have no consensus error: 1 in run" in tables.terminal_table(group_runs(runs))


def test_partial_evaluations_and_estimates_are_labelled_everywhere(tmp_path):
    write_run(tmp_path / "run")
    *earlier, final = lines(tmp_path / "run/metrics.jsonl")
    partial = [line | {"workers": 1, "missing_workers": 3, "consensus_error": None} for line in earlier]
    write_lines(tmp_path / "run/metrics.jsonl", [*partial, final | {"consensus_error_estimated": True}])
    assert "(only 1 of 4 workers)" in format_evaluation(partial[0])
    groups = group_runs(read_runs([tmp_path], Target.parse("loss=2")))
    for text in tables.terminal_table(groups), latex_table(groups).decode():
        assert "(evaluations lack workers)" in text and "estimated from a sample" in text
    for name, note in ("losses", "only some workers"), ("consensus-error", "estimated"):
        (figure,) = figures(name, tmp_path)
        assert note in figure.axes[0].get_title("left")
