"""The check of a GPU machine keeps its rows through failures, runs at a small size, and agrees with its page."""

import json
import sys
import time
from contextlib import closing
from functools import partial

import psutil
import pytest
import torch

from benchmarks.gpu import __main__ as gpu
from benchmarks.gpu import balanced, jobs, marked_tests, page, script_memory
from benchmarks.gpu.commands import Command, run_side_by_side
from benchmarks.gpu.results import Results, notes, summary
from benchmarks.gpu.timing import Measurement, Setup, TimedPart, Timing, UnavailableError

HANGS_WITH_A_CHILD = """
import signal, subprocess, time
child = subprocess.Popen(["sleep", "100"], start_new_session=True)
print(child.pid, flush=True)
time.sleep(100)
"""
OUTCOMES = """
import pytest
pytestmark = pytest.mark.gpu
def test_passes(): pass
def test_fails(): assert 1 == 2
@pytest.mark.parametrize("case", range(2))
def test_is_skipped(case): pytest.skip("too few GPUs")
"""


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "results.json", {})


def stored_rows(folder):
    return {row["name"]: row for row in json.loads((folder / "results.json").read_text())["results"]}


def run(commands, seconds, folder, results):
    for command in commands:
        results.plan("jobs", command.name, group=command.group)
    run_side_by_side(commands, 1, time.monotonic() + seconds, folder, results)


def test_a_failure_and_a_hang_lose_no_other_row_and_leave_no_process(tmp_path, results):
    programs = {"fails": "raise SystemExit(3)", "passes": "", "hangs": HANGS_WITH_A_CHILD, "late": ""}
    commands = [Command("some", name, [sys.executable, "-Sc", text], tmp_path) for name, text in programs.items()]
    run(commands, 3, tmp_path, results)
    statuses = {name: row["status"] for name, row in stored_rows(tmp_path).items()}
    assert statuses == {"fails": "failed", "passes": "passed", "hangs": "timed out", "late": "not run"}
    assert summary(results.rows) == [["some", "1 failed, 1 passed, 1 timed out, 1 not run", "pass", "failed"]]
    child = int((tmp_path / "hangs.log").read_text().split()[0])
    assert not psutil.pid_exists(child) or psutil.Process(child).status() == psutil.STATUS_ZOMBIE


def test_tests_are_counted_and_skips_are_named_by_reason(tmp_path, results, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_some.py").write_text(OUTCOMES)
    run([marked_tests.command(tmp_path / "test_some.py", tmp_path)], 100, tmp_path, results)
    assert summary(results.rows) == [["GPU tests", "1 passed, 1 failed, 2 skipped", "pass", "failed"]]
    assert notes(results.rows) == ["2 skipped: too few GPUs", "failed: test_some.py (test_fails)"]


def working(setup):
    return {"works": int, "works:too": int}


def raising(error, setup):
    raise error


def test_a_variant_that_fails_or_is_unavailable_loses_only_its_own_rows(tmp_path, results):
    builders = {
        "works": working,
        "broken": partial(raising, ValueError("no kernel")),
        "absent": partial(raising, UnavailableError("not installed")),
    }
    timings = [Timing(name, "works", name) for name in ("works:too", "broken", "absent")]
    timings += [Timing("reachable", "works", target=1e9), Timing("unreachable", "works", target=0)]
    setup, deadline = Setup(torch.device("cpu"), False, tmp_path), time.monotonic() + 200
    with closing(Measurement("part", TimedPart(builders, timings, 3, 1), setup, tmp_path, deadline)) as measurement:
        measurement.measure(deadline, results)
    rows = stored_rows(tmp_path)
    assert [row["status"] for row in rows.values()] == ["measured", "failed", "not measured", "met", "missed"]
    assert len(rows["works:too"]["values"]) == 3
    assert "ValueError: no kernel" in (tmp_path / "part_broken.log").read_text()


def test_every_format_of_messages_is_timed(tmp_path):
    gpu.main(["--parts", "messages", "--quick", "--device=cpu", f"--out={tmp_path}"])
    rows = stored_rows(tmp_path)
    assert all(min(rows[f"write and merge, {name}"]["values"]) > 0 for name in ("modulo", "int8", "sign", "exact copy"))
    assert rows["modulo / torchft"]["status"] == "not measured"


def test_the_commands_of_the_readme_get_its_files(tmp_path):
    commands = {command.name: command for command in jobs.readme_commands(tmp_path, quick=False)}
    assert commands["gosgd train digits --workers 4"].arguments[1:] == [
        "-m",
        "gosgd",
        "train",
        "digits",
        "--workers",
        "4",
    ]
    (torchrun,) = (command for name, command in commands.items() if name.startswith("torchrun"))
    assert {path.name for path in torchrun.folder.iterdir()} == {"job.yaml", "my_graph.py", "my_loop.py"}


def test_the_page_shows_the_stored_results():
    assert page.PAGE.read_text() == page.filled(page.STORED)


def test_the_page_names_the_hardware_and_rejects_a_trial_run(tmp_path):
    machine = {
        "gpus": [{"name": "Some GPU", "memory_gb": 80}] * 2,
        "emulated": False,
        "started": "2027-01-02T03:04:05+0000",
        **dict.fromkeys(("cpus_allowed", "driver", "cuda", "python", "torch", "triton", "commit"), "1"),
        **dict.fromkeys(("torchft", "nixl")),
    }
    row = {"name": "a / b", "part": "steps", "status": "missed", "target": 1.03, "unit": "", "values": [1, 2, 3]}
    document = {"machine": machine, "settings": {"quick": False, "only": None, "parts": ["steps"]}, "results": [row]}
    (tmp_path / "some.json").write_text(json.dumps(document))
    text = page.filled(tmp_path)
    assert "2 x Some GPU" in text and "| a / b | 2.000 [1.500, 2.500] | at most 1.03 | missed |" in text
    machine["emulated"] = True
    (tmp_path / "some.json").write_text(json.dumps(document))
    with pytest.raises(ValueError, match="expected a full-size check on a real GPU"):
        page.filled(tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu(only="stand-in"))])
def test_the_timed_parts_and_the_killed_worker_run_at_a_small_size(device, tmp_path):
    parts = ["--parts", "jobs", "messages", "steps", "regularizers", "--only", "gosgd with a kill"]
    gpu.main([*parts, "--quick", f"--device={device}", f"--out={tmp_path}"])
    rows = stored_rows(tmp_path)
    assert rows.pop("gosgd with a kill")["status"] == "passed"
    assert all(min(row["values"]) > 0 for name, row in rows.items() if "torchft" not in name)


@pytest.mark.nightly
def test_balanced_sync_is_timed_beside_fully_sync_and_compared_with_one_process_after_a_kill(tmp_path, capsys):
    balanced.main(["--device", "cpu", "--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert list(found["step_s"]) == ["fully_sync", "balanced_sync"]
    assert [(one["survivors"], one["distance"] < 1e-9) for one in found["after_kill"]] == [(2, True)] * 2
    assert "sums by gloo" in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.gpu(devices=2)
@pytest.mark.usefixtures("forked_launchers")
def test_the_memory_of_a_script_is_measured_with_and_without_a_limit(tmp_path):
    script_memory.main(["--quick", "--json", str(tmp_path / "out.json")])
    plain, with_views = json.loads((tmp_path / "out.json").read_text())["results"]
    assert plain["gosgd"]["peak"] <= script_memory.LIMIT * plain["torchrun"]["peak"]
    assert with_views["gosgd_with_limit"]["peak"] < plain["torchrun"]["peak"]


def test_without_a_gpu_the_script_says_so(monkeypatch, capsys):
    monkeypatch.setattr(gpu.torch.cuda, "is_available", lambda: False)
    with pytest.raises(SystemExit) as ended:
        gpu.main(["--parts", "messages"])
    assert ended.value.code == 2 and "without a GPU that torch can use" in capsys.readouterr().err
