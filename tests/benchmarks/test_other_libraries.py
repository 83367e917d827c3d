"""The comparison with other libraries: metrics computed from step logs, and small jobs with some of the libraries."""

import dataclasses
import json
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from support.commands import Command, environment
from support.interpreters import python
from support.remote_objects import PATIENCE_S, until

from benchmarks.common import synthetic_files
from benchmarks.common.training_loops import NETWORKS
from benchmarks.other_libraries import __main__ as peers
from benchmarks.other_libraries import engine_table, environments, job_figures, job_processes, result_tables
from benchmarks.other_libraries.job_files import StepLog, Task

ROOT = Path(__file__).parent.parent.parent


def noted(ends, losses):
    return np.array([*zip(ends, losses, strict=True)])


def test_the_target_is_reached_by_all_workers_batches_in_the_order_of_time():
    width = job_figures.AVERAGED
    fast = noted(np.arange(1, 1 + 2 * width), [2.0] * width + [0.0] * width)
    slow = noted([0.5 + 5 * at for at in range(width)], [2.0] * width)
    alone = job_figures.reached([fast], 1.0)
    assert alone == fast[width + width // 2 - 1, 0]
    assert job_figures.reached([fast, slow], 1.0) > alone
    assert job_figures.reached([fast], -1.0) is None and job_figures.reached([fast[:3]], 3.0) is None


def test_a_gap_is_measured_from_the_kill_on():
    steps = noted([1.0, 2.0, 10.0, 10.5, 13.0, 13.5], [1.0] * 6)
    assert job_figures.longest_gap(steps, since=10.2) == 2.5
    assert job_figures.longest_gap(steps, since=4.0) == 6.0


def test_figures_of_a_job_that_did_not_go_on_have_no_gap_and_no_target():
    task = peers.task(engine_table.BY_NAME["ddp"], result_tables.KILLED, "200k", 30)
    steps = [noted(np.arange(1.0, 41.0), [0.0] * 40)] * 2
    stopped = job_processes.JobResult(job_processes.FAILED, "reset by peer", killed=5.0, ended=50.0, steps=steps)
    found = job_figures.figures(stopped, task, target=1.0)
    assert found["outcome"] == job_processes.FAILED and found["target_s"] is None
    assert "longest_gap_s" not in found and "samples_per_s" not in found
    assert job_figures.figures(job_processes.JobResult(job_processes.FAILED, "no module"), task, 1.0) == {
        "outcome": job_processes.FAILED,
        "said": "no module",
    }


def test_a_row_is_shown_though_another_is_ahead_and_the_comparison_says_by_how_much(capsys):
    quick = {
        "outcome": job_processes.FINISHED,
        "said": "",
        "turns": [[1.0, 1.1]],
        "samples_per_s": 90.0,
        "target_s": 1.0,
    }
    slow = {**quick, "turns": [[1.0, 1.5]], "samples_per_s": 60.0, "target_s": None}
    stuck = {"outcome": job_processes.HANGS, "said": "no step for 5 s"}
    found = {"runs": {result_tables.PLAIN: {"200k": {"gosgd": [slow], "ddp": [quick], "averager": [stuck]}}}}
    peers.show({**found, "skipped": {"torchft": "no network"}})
    said = capsys.readouterr().out
    assert "hangs (1)" in said and "skipped: torchft 0.2.0 LocalSGD 10: no network" in said
    assert "1.100" in said and "no step for 5 s" in said
    ddp = engine_table.BY_NAME["ddp"].described
    assert f"step over none ({ddp}): 1.36; samples/s ({ddp}): 0.67." in said


def test_a_job_that_ended_before_the_kill_does_not_count():
    survived = {"outcome": job_processes.FINISHED, "said": "", "steps_after": 9, "longest_gap_s": 2.0, "target_s": 60.0}
    unharmed = {"outcome": job_processes.FINISHED, "said": "", "target_s": 3.0}
    found = {"gosgd": [{**survived, "longest_gap_s": 0.1, "target_s": 6.0}] * 2, "hivemind": [unharmed, survived]}
    _, (_, row) = result_tables.lines(result_tables.KILLED, found, {})
    assert row[1:] == ["2.000 [2.000, 2.000]", "60.00 [60.00, 60.00]", "", "goes on (1)"]


def test_gosgd_is_compared_with_the_best_library_unless_a_timeout_decides():
    found = {name: [{"target_s": seconds}] for name, seconds in {"gosgd": 6.0, "ddp": 60.0, "hivemind": 90.0}.items()}
    assert list(result_tables.ratios_to_the_best(result_tables.SLOW, found).values()) == [0.1]
    assert "0.10" in result_tables.comparison(result_tables.SLOW, found)
    assert "0.10" not in result_tables.comparison(result_tables.KILLED, found)


def test_the_page_holds_the_table_of_the_kept_figures():
    page, kept = peers.PAGE.read_text(), Path(peers.__file__).parents[1] / "results" / "other_libraries.json"
    document = json.loads(kept.read_text())
    assert "<!-- killed 200k -->" in page
    assert result_tables.filled(page, document) == page, (
        "python -m benchmarks.other_libraries --page benchmarks/results/other_libraries.json"
    )


def test_a_library_without_an_environment_is_skipped_with_the_reason(tmp_path):
    row = engine_table.BY_NAME["decent_dp"]
    assert "--environments" in environments.prepare(row, None).reason
    unknown = row._replace(name="unknown", package=("torch==0.0.1", "torch"))
    (tmp_path / "file").touch()
    assert "cannot be installed" in environments.prepare(unknown, tmp_path / "file").reason


# Runs the benchmark's workers, but pauses them at the step of the kill, so that the job cannot finish before it.
WAITING_FOR_THE_KILL = """
import time
from benchmarks.other_libraries import worker

work, record = worker.work, worker.StepLog.record

def work_and_wait(folder, rank):
    task = worker.Task.read(folder)

    def record_and_wait(log, rank, loss):
        record(log, rank, loss)
        while log.count(rank) == task.killed_at and not (folder / f"{worker.EXIT}{task.workers - 1}").exists():
            time.sleep(0.01)

    worker.StepLog.record = record_and_wait
    work(folder, rank)

worker.work = work_and_wait
worker.main()
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_the_benchmark_reports_which_engines_survive_a_kill_and_leaves_nothing(tmp_path, capsys, monkeypatch):
    def start(command, **options):
        return subprocess.Popen([command[0], "-c", WAITING_FOR_THE_KILL, command[-1]], **options)

    monkeypatch.setattr(job_processes, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": start}))
    (shared := tmp_path / "shared").mkdir()
    monkeypatch.setenv("GOSGD_SHM_DIR", str(shared))
    tiny = ["--models", "200k", "--rounds", "1", "--steps", "24", "--patience", "5", "--scenarios", "killed"]
    peers.main([*tiny, "--engines", "gosgd,ddp,decent_dp", "--json", str(tmp_path / "out.json")])
    document = json.loads((tmp_path / "out.json").read_text())
    runs = document["results"]["runs"]["killed"]["200k"]
    (alone,), (stopped,) = runs["gosgd"], runs["ddp"]
    assert alone["outcome"] == job_processes.FINISHED and alone["steps"][0] == 24 and alone["longest_gap_s"] < 5
    assert alone["steps"][1] == 8
    assert stopped["outcome"] in (job_processes.FAILED, job_processes.HANGS) and stopped["said"]
    assert "decent_dp" in document["results"]["skipped"]
    assert "ends with an error" in capsys.readouterr().out
    assert not list(shared.iterdir())


@pytest.mark.nightly
@pytest.mark.slow
def test_engines_take_turns_with_a_plain_loop_and_a_slowed_worker_takes_its_time():
    slow = peers.task(engine_table.BY_NAME["persyn"], result_tables.SLOW, "200k", 10)
    task = dataclasses.replace(slow, pairs=2, turn=10)
    model, images = NETWORKS["200k"].build(), synthetic_files.images(100, 10, 28, 3, seed=0)
    with job_processes.ForkServer(Path(sys.executable), task.module) as fork_server:
        job_result = job_processes.run(fork_server, task, model, images, patience_s=PATIENCE_S, limit_s=PATIENCE_S)
    found = job_figures.figures(job_result, task, target=0.0)
    assert job_result.outcome == job_processes.FINISHED and found["steps"] == [10, 10] and found["met_per_step"] == 0.1
    assert found["target_s"] is None and found["samples_per_s"] > 0
    assert len(found["turns"]) == 4 and all(seconds > 0 for turn in found["turns"] for seconds in turn)
    slept = (task.slowed - 1) * job_result.results[1]["plain_s"]
    assert np.diff(job_result.steps[1][:, 0]).min() >= slept


@pytest.mark.nightly
@pytest.mark.slow
def test_an_engine_that_cannot_be_imported_is_reported():
    task = peers.task(engine_table.BY_NAME["none"], result_tables.PLAIN, "200k", 10)
    images = synthetic_files.images(20, 10, 28, 3, seed=0)
    with job_processes.ForkServer(Path(sys.executable), "unknown") as fork_server:
        job_result = job_processes.run(fork_server, task, NETWORKS["200k"].build(), images, patience_s=10, limit_s=50)
    assert job_result.outcome == job_processes.FAILED and "imported" in job_result.message


@pytest.mark.nightly
@pytest.mark.slow  # tests/benchmarks/test_benchmarks.py interrupts another benchmark
def test_ctrl_c_ends_workers_and_gives_the_shared_memory_back(tmp_path):
    command = ["-m", "benchmarks.other_libraries", "--engines", "gosgd", "--models", "200k", "--steps", "10000"]
    folders = {"TMPDIR": str(tmp_path), "GOSGD_SHM_DIR": str(tmp_path)}
    with Command(ROOT, command, environment() | folders, python) as run:
        try:
            (log,) = until(lambda: list(tmp_path.glob("peers-*/0.log")))
            step_log = StepLog(log.parent, Task.read(log.parent))
            until(lambda: step_log.count(1))
            run.send_signal(signal.SIGINT)
            assert run.wait() == 128 + signal.SIGINT
        finally:
            run.kill()
    assert not [*tmp_path.glob("peers-*"), *tmp_path.glob("gosgd-*")]
