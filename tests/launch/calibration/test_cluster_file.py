"""`--cluster` and the options that replace its figures, with the stored file of format 1."""

import json
from pathlib import Path

import pytest
import yaml

from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.cli.cluster_options import load_job
from gosgd.launch.cli.main import main
from gosgd.launch.cli.parser import parse

STORED = Path(__file__).parents[2] / "formats/stored/cluster_1.yaml"
TWO_NODES = {
    "format_version": 1,
    "job": "digits",
    "device": "cpu",
    "nodes": ["a", "b"],
    "workers_per_node": 2,
    "step_time": [1.0, 1.125, 1.0625, 1.0],
    "bandwidth": ["8Mbit/s", "4Mbit/s"],
    "latency": 0.01,
    "model_size": "1MB",
    "write_time": 0.5,
}


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write()


def write(**changes):
    entries = {key: value for key, value in (TWO_NODES | changes).items() if value is not None}
    Path("cluster.yaml").write_text(yaml.safe_dump(entries))


def given(*arguments):
    return load_job(parse(["explain", "digits", "--cluster", "cluster.yaml", *arguments]))


def test_the_stored_file_gives_the_step_time_of_ddp(capsys):
    stored = yaml.safe_load(STORED.read_text())
    assert main(["explain", "--cluster", str(STORED), "--json"]) == 0
    explained = json.loads(capsys.readouterr().out)["cluster"]
    assert explained["nodes"] == 4 and explained["assumed"] == []
    mbits_per_s = min(float(rate.removesuffix("Mbit/s")) for rate in stored["bandwidth"])
    all_reduce_s = 1.5 * 8e-6 * int(stored["model_size"].removesuffix("B")) / mbits_per_s
    assert all_reduce_s < explained["ddp"]["step_s"] < all_reduce_s + max(stored["step_time"])


def test_a_file_is_written_as_it_was_read():
    ClusterFile.read(STORED).write(Path("copy.yaml"))
    assert yaml.safe_load(Path("copy.yaml").read_text()) == yaml.safe_load(STORED.read_text())


@pytest.mark.parametrize(
    ("arguments", "step_time", "bandwidth"),
    [
        ([], [1, 1.125, 1.0625, 1], ["8Mbit/s", "4Mbit/s"]),
        (["--hosts", "3"], [1, 1.125, 1.0625, 1, 1, 1.125], ["8Mbit/s", "4Mbit/s", "8Mbit/s"]),
        (["--hosts", "2", "--workers", "2"], [1, 1.0625], ["8Mbit/s", "4Mbit/s"]),
        (["run.workers=2"], [1, 1.125], None),
        (["train.replicate=2"], [1.125, 1.0625], ["8Mbit/s", "4Mbit/s"]),
        (["--stragglers", "2x", "--bandwidth", "1Gbit/s"], [1, 1.125, 2.125, 2], "1Gbit/s"),
        (["--stragglers", "3x,2x", "--step-time", "2s"], [6, 6, 4, 4], ["8Mbit/s", "4Mbit/s"]),
    ],
)
def test_the_figures_follow_the_layout_and_the_options(arguments, step_time, bandwidth):
    job = given(*arguments)
    assert (job.simulate.step_time, job.simulate.bandwidth) == (step_time, bandwidth)
    assert job.loaded.config.run.workers == len(step_time)


def test_replaced_and_missing_figures_count_as_assumed():
    job = given("--latency", "5ms", "--jitter", "20%", "--model-size", "3MB")
    assert (job.simulate.latency_s, job.simulate.jitter, job.simulate.write_time) == (0.005, 0.2, 1.5)
    assert job.sources.text == [
        "Measured by gosgd calibrate: step times and bandwidth.",
        "Assumed: the given jitter, latency and the time of writing messages; unlimited bandwidth within nodes; no time"
        " for merging messages, PowerSGD and orthogonalization.",
    ]


def test_without_a_file_everything_is_assumed(capsys):
    assert main(["explain", "--model-size", "4GB", "--hosts", "8", "--bandwidth", "1Gbit/s", "--step-time", "2s"]) == 0
    output = capsys.readouterr().out
    assert "Assumed: the given step times and bandwidth; no random stragglers; no latency; no time for" in output
    assert "Measured" not in output


def test_measured_gpus_of_nearly_equal_speed_become_one_worker_per_host(capsys):
    assert main(["explain", "--cluster", "cluster.yaml", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["link"]["layout"]["train"] == {"replicate": 2}


@pytest.mark.parametrize(
    ("changes", "arguments", "message"),
    [
        ({"format_version": 2, "new": 1}, [], "got cluster file format version 2, expected at most 1"),
        ({"format_version": None}, [], "has no format_version; expected a file from gosgd calibrate"),
        ({"step_time": [1.0]}, [], "got 1 values in step_time, expected one for each of the 4 workers"),
        ({"bandwith": "1Gbit/s"}, [], "bandwith"),
        ({"bandwidth": None}, [], "calibrate on at least two nodes, or add --bandwidth"),
        ({"model_size": "100kB"}, [], "with 100 kB of weights, expected those for this model of 390 kB"),
        ({}, ["train.replicate=4"], "got nodes with 2 processes, expected a multiple of train.replicate = 4"),
        ({}, ["--stragglers", "2x,2x,2x"], "got 3 factors, expected at most one for each of the 2 hosts"),
        ({}, ["--stragglers", "2"], "expected a factor of at least 1x"),
        ({}, ["--cluster", "missing.yaml"], "got missing.yaml, expected a file"),
    ],
)
def test_invalid_input_is_rejected(changes, arguments, message, capsys):
    write(**changes)
    assert main(["explain", "digits", "--cluster", "cluster.yaml", *arguments]) == 2
    assert message in capsys.readouterr().err
