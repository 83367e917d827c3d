"""The report's overview and time breakdown plots, and the same numbers in `gosgd status`."""

import io
import json

import numpy as np
import pytest
from rich.console import Console
from support.run_files import lines
from test_report_groups import figures, rows_of, write_lines, write_run
from test_report_time import write_simulated_run

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.status.of_directory import status_of_directory
from gosgd.launch.status.watch import render
from gosgd.launch.supervisor.progress import format_summary
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import empty_summary
from gosgd.trainers.run_files.time_breakdown import ACTIVITIES


def write_loop_run(path, workers=2, metric="reward"):
    """Write a run without evaluations, whose last worker always computes while the others wait 75% of the time."""
    write_run(path, loop={"name": "ppo:main"}, summary={"loss": None, "samples_per_second": None})
    (path / "metrics.jsonl").unlink()
    for rank in range(workers):
        busy, records = 1 if rank == workers - 1 else 0.25, []
        for second in (1, 2, 3):
            times = dict.fromkeys(ACTIVITIES, 0) | {"compute": busy * second, "exchange": (1 - busy) * second}
            sent = 1000 * second * (rank + 1)
            records.append(
                dict.fromkeys(("step", "job_step", "timed_steps"), 10 * second)
                | {"time": 1000 + second, "seconds": 1, metric: second + rank, "time_breakdown": times}
                | {"total_sent_bytes": sent, "sent_bytes_to": {str((rank + 1) % workers): sent}}
            )
        write_lines(path / f"workers/{rank}/metrics.jsonl", records)


@pytest.mark.parametrize(("duration", "scale"), [(15, "linear"), (16, "log")])
def test_the_time_axis_is_logarithmic_beyond_a_fivefold_difference(tmp_path, duration, scale):
    write_run(tmp_path / "fast")
    write_run(tmp_path / "slow", times=(1, 8, duration))
    ((axis,),) = (figure.axes for figure in figures("overview", tmp_path))
    assert (axis.get_xscale(), axis.get_xlabel()) == (scale, "seconds of training")


def test_a_simulated_study_has_its_name_and_only_simulated_time(tmp_path):
    for name in "ab":
        write_simulated_run(run := tmp_path / "<study>" / name, optimizer={"name": name})
        (summary,) = lines(run / "final/summary.json")
        write_lines(run / "final/summary.json", [summary | {"steps_total": 60, "samples_per_second": 549}])
        RunDirectory(run).update_env_file(samples_per_step=32)
    runs = read_runs([tmp_path / "<study>"], Target.parse("loss=2"))
    page = render_html(runs, [])
    first_table = page.partition("</table>")[0]
    assert all(text in first_table for text in ("<h1>&lt;study&gt;</h1>", ">1.0000<", ">300.00<", ">600 B<"))
    assert "optimizer" not in first_table and "wall-clock" not in page
    assert ">6.4<" in page and ">549<" not in page
    assert "300.00" in tables.terminal_table(group_runs(runs))
    assert rows_of(tables.runs_csv(runs))[0]["samples_per_second"] == "549"


@pytest.mark.parametrize(("target", "shown"), [("loss=2", False), ("perplexity=2", True)])
def test_perplexity_is_plotted_only_as_a_target(tmp_path, target, shown):
    from gosgd.launch.experiments.report.charts import draw_chart

    write_run(tmp_path, summary={"perplexity": 3})
    write_lines(path := tmp_path / "metrics.jsonl", [line | {"test_perplexity": 3} for line in lines(path)])
    (figure,) = draw_chart("consensus-model", group_runs(read_runs([tmp_path], Target.parse(target))))
    assert any("perplexity" in axis.get_ylabel() for axis in figure.axes) == shown


def test_a_script_has_its_method_and_bytes_and_no_empty_panel(tmp_path):
    summary = {"method": "async_diloco", "samples_per_second": 0.0}
    write_run(tmp_path, script={"path": "train.py"}, exchange=None, summary=summary)
    for path in tmp_path.glob("workers/*/metrics.jsonl"):
        counters = enumerate((100, 200, 50), start=1)  # the counter resets at a restart before the third record
        write_lines(path, [{"step": 5 * at, "time": at, "exchange": {"sent_bytes": sent}} for at, sent in counters])
    (run,) = read_runs([tmp_path])
    assert (run.method, run.sent_bytes, tables.run_results(run)["samples_per_second"]) == ("async_diloco", 250, None)
    (axis,) = figures("pace", tmp_path)[0].axes
    # No rate is computed across the restart.
    assert (axis.get_ylabel(), list(axis.get_lines()[0].get_ydata())) == ("steps/s", [5])


def test_a_loop_without_evaluations_is_compared_by_its_logged_metrics(tmp_path):
    write_loop_run(tmp_path)
    runs = read_runs([tmp_path], Target.parse("reward>=3"))
    text = tables.terminal_table(group_runs(runs))
    assert "last training reward" in text and "3.5000" in text and "evaluate=" in text and "loss" not in text
    summary = empty_summary("ppo", "gosgd", 2, RunDirectory(tmp_path)) | {"loss": None}
    assert "last training reward 3.5000" in " ".join(format_summary(summary, tmp_path).split())
    assert "loop ppo:main" in render_html(runs, [])
    assert list(figures("overview", tmp_path)[0].axes[0].get_lines()[0].get_ydata()) == [1.5, 2.5, 3.5]


def test_plots_tell_a_waiting_worker_from_the_straggler(tmp_path):
    write_loop_run(tmp_path)
    RunDirectory(tmp_path).update_env_file(workers=3)
    bars, traffic = figures("time-breakdown", tmp_path)[0].axes
    spans = {part.get_label(): [(bar.get_x(), bar.get_width()) for bar in part] for part in bars.containers}
    assert (spans["computing"], spans["waiting"]) == ([(0, 0.75), (0, 3)], [(0.75, 2.25), (3, 0)])
    assert np.ma.filled(traffic.images[0].get_array(), -1).tolist() == [[0, 3000, 0], [6000, 0, 0], [-1, -1, -1]]
    pace = {ax.get_ylabel(): [line.get_ydata()[-1] for line in ax.lines] for ax in figures("pace", tmp_path)[0].axes}
    assert pace == {"steps/s": [10, 10], "own work per step (ms)": [25, 100], "time spent waiting": [0.75, 0]}
    write_lines(tmp_path / "workers/0/timeline.json", [{"compute": [[0, 1]], "send": []}])
    assert "missing for workers 1" in render_html(read_runs([tmp_path]), [])


@pytest.mark.slow
def test_a_run_without_traffic_leaves_room_for_the_legends_of_the_others(tmp_path):
    for name in ("pair", "silent"):
        write_loop_run(tmp_path / name)
    for path in tmp_path.glob("silent/workers/*/metrics.jsonl"):
        write_lines(path, [json.loads(line) | {"sent_bytes_to": {}} for line in path.read_text().splitlines()])
    (figure,) = figures("time-breakdown", tmp_path)
    figure.draw_without_rendering()
    bars, traffic, _ = figure.axes
    assert bars.get_tightbbox().x1 < traffic.get_tightbbox().x0


def test_status_marks_the_straggler_and_watch_ends_with_the_job(tmp_path, capsys):
    write_loop_run(tmp_path)
    assert main(["status", str(tmp_path), "--json"]) == 0
    keys = "metrics", "waiting_share", "sent_bytes", "sent_bytes_per_second", "straggler"
    rows = [[worker[key] for key in keys] for worker in json.loads(capsys.readouterr().out)["hosts"][0]["workers"]]
    assert rows == [[{"reward": 3}, 0.75, 3000, 1000, False], [{"reward": 4}, 0, 6000, 2000, True]]
    assert main(["status", str(tmp_path), "--watch"]) == 0
    assert "straggler" in capsys.readouterr().out


def test_watch_fits_64_workers_into_a_small_terminal_and_names_stay_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_loop_run(tmp_path / "[red]a\x1b[2J", workers=64, metric="[/b]:smile:")
    console = Console(file=io.StringIO(), width=80, height=24, color_system=None)
    console.print(render(status_of_directory(RunDirectory("[red]a\x1b[2J"), 2), console))
    text = console.file.getvalue()
    assert len(text.splitlines()) < 24 and "…" not in text and "\x1b" not in text
    assert all(part in " ".join(text.split()) for part in ("[red]a", "[/b]:smile:", "63 straggler", "more; omit"))
