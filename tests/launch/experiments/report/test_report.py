"""`gosgd report`: a self-contained page of real runs, rendered in a browser if one is installed."""

import base64
import csv
import io
import json
import shutil
import time
from html.parser import HTMLParser

import pytest
import yaml
from support.browser import browse
from support.commands import main
from support.launching import PARTS, in_step, started

from gosgd.configs.loader import flatten
from gosgd.launch.cli.main import main as command_line
from gosgd.launch.experiments.report.groups import differing_keys, group_runs
from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """Return a finished gossip run, and a copy that is edited to look like a PerSyn run with a killed worker."""
    pytest.importorskip("matplotlib")
    folder = tmp_path_factory.mktemp("runs")
    exchange = "exchange={method: gosgd, rho: 0.5}"
    size = ["--workers", "2", "train={steps: 60}", "run={log_every: 10, eval_every: 20, tensorboard: false}"]
    size.append("model={name: mlp, hidden: [16]}")
    (folder / "parts.py").write_text(PARTS)
    with started(folder, "train", "digits", exchange, *size, in_step(50), f"run.dir={folder}/gossip") as command:
        assert command.wait() == 0, command.output(1)
    other = folder / "persyn<&>$^$"
    shutil.copytree(folder / "gossip", other)
    config = yaml.safe_load((other / "config.resolved.yaml").read_text())
    config["exchange"] = {"method": "persyn", "tau": 10}
    config["data"]["batch_size"] = None  # as for a custom data set
    (other / "config.resolved.yaml").write_text(yaml.safe_dump(config))
    began = read_lines(other / "workers/0/metrics.jsonl")[0]["time"]
    events = [
        {"time": began + 0.1, "event": "failure", "worker": 1, "attempt": 0, "signal": 9},
        {"time": began + 0.2, "event": "restart", "worker": 1, "attempt": 1},
    ]
    (other / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events) + '{"torn')
    return folder / "gossip", other


def report(arguments):
    """Run `gosgd report` in this process, so that matplotlib is imported only once for all tests."""
    return command_line(["report", *arguments])


class Page(HTMLParser):
    """Collects the elements of a page; fails on wrongly nested tags."""

    def __init__(self, text):
        super().__init__()
        self.open, self.images, self.loads, self.text = [], [], [], []
        self.feed(text)
        assert self.open == []

    def handle_starttag(self, tag, attributes):
        given = dict(attributes)
        if tag not in ("meta", "img"):
            self.open.append(tag)
        if tag == "img":
            self.images.append(given["src"])
        self.loads += [given[name] for name in ("href", "src", "action") if name in given]

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.text.append(data)


def test_report_writes_self_contained_html_and_png_plots(finished, capsys, monkeypatch):
    run, _ = finished
    monkeypatch.setenv("MPLBACKEND", "module://matplotlib_inline.backend_inline")  # as in a notebook
    assert main(["report", str(run)]) == 0
    assert capsys.readouterr().out.startswith(f"{run}/report.html (and ")
    text = (run / "report.html").read_text()
    page = Page(text)
    assert len(page.images) >= 6
    assert page.loads == page.images, "nothing else is loaded"
    for source in page.images:
        kind, _, data = source.partition(",")
        assert kind == "data:image/png;base64"
        assert base64.b64decode(data).startswith(b"\x89PNG")
    names = {"consensus-model", "losses", "training", "consensus-error", "mass", "staleness", "pace"}
    names |= {"overview", "time-breakdown", "timeline"}
    assert {path.stem.removeprefix("report-") for path in run.glob("report-*.png")} == names
    assert all((run / f"report-{name}.pdf").read_bytes().startswith(b"%PDF") for name in names)
    counted = [read_lines(path)[-1]["exchange"]["sent_bytes"] for path in run.glob("workers/*/metrics.jsonl")]
    (row,) = csv.DictReader((run / "report-runs.csv").read_text().splitlines())
    assert float(row["sent_bytes_per_worker"]) >= sum(counted) / 2 > 0, "workers still send after their last line"
    summary = json.loads((run / "final/summary.json").read_text())
    assert float(row["sent_bytes_per_worker"]) == summary["sent_bytes_per_worker"]
    assert "default-src 'none'" in text
    assert "<script" not in text
    summary = json.loads((run / "final/summary.json").read_text())
    assert f"{summary['accuracy']:.2%}" in page.text


def test_only_differing_config_keys_are_listed(finished):
    assert differing_keys(read_all(finished)) == ["data.batch_size", "exchange.method"]
    assert flatten({"a": {"b": 1}, "c": [{"name": "x"}], "d": [1, 2]}) == {"a.b": 1, "c.0.name": "x", "d": [1, 2]}


@pytest.mark.slow
def test_unfinished_run_gets_partial_report(finished, tmp_path):
    going = tmp_path / "going"
    shutil.copytree(finished[0], going, ignore=shutil.ignore_patterns("final", "report*", "metrics.jsonl"))
    told = read_lines(finished[0] / "workers/0/metrics.jsonl")[:1]
    (going / "workers/0/metrics.jsonl").write_text(json.dumps(told[0]) + '\n{"step": 20, "ti')
    assert report([str(going)]) == 0
    assert "going (not ended)" in (going / "report.html").read_text()


def test_resumed_run_is_shown_as_unfinished_despite_earlier_summary(finished, tmp_path):
    shutil.copytree(finished[0], tmp_path / "longer", ignore=shutil.ignore_patterns("report*"))
    assert "(not ended)" not in render_html(read_all([tmp_path / "longer"]), [])
    RunDirectory(tmp_path / "longer").update_env_file(job=1)
    assert "longer (not ended)" in render_html(read_all([tmp_path / "longer"]), [])


def test_fault_plot_includes_worker_that_failed_before_logging_metrics(finished, tmp_path):
    from gosgd.launch.experiments.report import charts

    shutil.copytree(finished[1], tmp_path / "early")
    (tmp_path / "early/workers/1/metrics.jsonl").unlink()
    (figure,) = charts.draw_chart("faults", group_runs(read_all([tmp_path / "early"])))
    assert [label.get_text() for label in figure.axes[0].get_yticklabels()] == ["worker 0", "worker 1"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["report.html", "report-mass.png"])
@pytest.mark.in_ci("report-mass.png")
@pytest.mark.usefixtures("few_plots")
def test_report_does_not_write_through_symlinks(finished, tmp_path, capsys, name):
    shutil.copytree(finished[0], tmp_path / "theirs", ignore=shutil.ignore_patterns("report*"))
    (tmp_path / "mine").write_text("mine")
    (tmp_path / "theirs" / name).symlink_to(tmp_path / "mine")
    assert report([str(tmp_path / "theirs")]) == 2
    assert "which cannot be written: Too many levels of symbolic links" in capsys.readouterr().err
    assert (tmp_path / "mine").read_text() == "mine"


@pytest.mark.slow
@pytest.mark.usefixtures("few_plots")
def test_single_metrics_record_is_plotted_as_visible_point(finished, tmp_path):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    from gosgd.launch.experiments.report.charts import render_charts

    shutil.copytree(finished[0], tmp_path / "short")
    for told in (tmp_path / "short/workers").glob("*/metrics.jsonl"):
        told.write_text(told.read_text().splitlines(keepends=True)[0])
    drawn = {name: pyplot.imread(io.BytesIO(one.png)) for name, (one,) in render_charts(read_all([tmp_path / "short"]))}
    plotted = drawn["pace"][:, 100 : drawn["pace"].shape[1] * 4 // 5, :3]  # left of the legend
    assert (plotted.max(2) - plotted.min(2) > 0.3).sum() > 5, "coloured points"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["{empty}"], "which contains no config.resolved.yaml; expected a run directory"),
        (["{run}", "{run}"], "the same RUN_DIR twice"),
        (["{run}", "--out", "{empty}/page.pdf"], "expected a name that ends in .html"),
        (["{run}", "--out", "{empty}/no/page.html"], "whose folder does not exist"),
    ],
)
def test_invalid_arguments_print_one_line_error(finished, tmp_path, capsys, arguments, said):
    given = [word.format(run=finished[0], empty=tmp_path) for word in arguments]
    assert report([*given]) == 2
    error = capsys.readouterr().err
    assert said in error
    assert error.count("\n") == 1


@pytest.fixture(scope="module")
def page_of_both(finished, tmp_path_factory):
    page = tmp_path_factory.mktemp("report") / "both.html"
    assert report([*map(str, finished), "--out", str(page)]) == 0
    return page


@pytest.mark.slow
def test_multi_run_report_shows_config_differences_and_worker_failures(page_of_both):
    said = " ".join(Page(page_of_both.read_text()).text)
    assert "gossip and persyn<&>$^$" in said
    assert "exchange.tau" in said
    assert "signal 9" in said
    assert page_of_both.with_name("both-faults.png").exists()


@pytest.mark.slow
def test_report_renders_in_browser(page_of_both, tmp_path):
    from matplotlib import image

    shot = tmp_path / "shot.png"
    browse(page_of_both.as_uri(), tmp_path / "profile", "--window-size=1200,3000", f"--screenshot={shot}")
    seen = image.imread(shot)[..., :3]
    ground = seen[2, 2]
    cards = (abs(seen - 1.0).max(2) < 0.01).mean()
    assert abs(ground - [0xF4 / 255, 0xF6 / 255, 0xF8 / 255]).max() < 0.02, "the style sheet is applied"
    assert 0.4 < cards < 0.97, "white cards with pictures on them"
    coloured = (seen.max(2) - seen.min(2) > 0.4).sum()
    assert coloured > 2000, "curves are visible"


def test_read_lines_sorts_by_time_and_skips_corrupt_records(tmp_path):
    now = time.time()
    path = tmp_path / "metrics.jsonl"
    path.write_text(f'{{"time": {now}, "step": 2}}\n[1]\n{{"step": 3}}\n{{"time": {now - 1}, "step": 1}}\n{{"time"')
    assert [line["step"] for line in read_lines(path)] == [1, 2]
    assert read_lines(tmp_path / "none") == []


@pytest.mark.slow
def test_report_succeeds_without_training_plot_if_run_logged_no_finite_loss(finished, tmp_path):
    shutil.copytree(finished[0], tmp_path / "diverged", ignore=shutil.ignore_patterns("report*"))
    for path in (tmp_path / "diverged/workers").glob("*/metrics.jsonl"):
        found = [{**line, "loss": None, "accuracy": None} for line in read_lines(path)]
        path.write_text("".join(json.dumps(line) + "\n" for line in found))
    assert report([str(tmp_path / "diverged")]) == 0
    assert not (tmp_path / "diverged/report-training.png").exists()


@pytest.mark.slow
def test_batch_split_plot_includes_worker_without_samples(job):
    pytest.importorskip("matplotlib")
    from gosgd.launch.experiments.report import charts

    exchange = "exchange={method: balanced_sync, split: [9, 1, 0], batch_size: 10}"
    assert main(["train", "small.yaml", exchange, "--workers", "3"]) == 0
    (run,) = read_all([job / "runs/small"])
    assert run.summary["samples_per_second"] * run.summary["seconds"] == pytest.approx(60 * 10)
    lines = run.workers[0]
    assert run.elapsed == pytest.approx(sum(10 * 9 / line["samples_per_second"] for line in lines), rel=0.3)
    pictures = dict(charts.render_charts([run]))
    of_time = {"overview", "time-breakdown", "timeline", "pace"}
    assert {*pictures} == {"consensus-model", "losses", "training", "consensus-error", "split", *of_time}
    assert "Split of the batch" in Page(render_html([run], pictures.items())).text
    (figure,) = charts.draw_chart("split", group_runs([run]))
    assert [area.get_paths()[0].vertices[:, 1].max() for area in figure.axes[0].collections] == [9, 10, 10]
