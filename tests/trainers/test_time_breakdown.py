"""A job's time and traffic breakdown: the summary, the final log message and the exported timeline."""

import json
import time
from pathlib import Path

import pytest
import torch
from support import simulated_jobs
from support.commands import main
from support.run_files import lines

from gosgd.gossip.communication.recorder import Recorder
from gosgd.launch.experiments.report.timelines import describe_missing, read_timelines, write_trace
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.time_breakdown import ACTIVITIES, WorkerTotals, find_bottleneck, find_stragglers

DDP = "exchange={method: fully_sync}"


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def totals(waits=(), **seconds):
    return WorkerTotals(dict.fromkeys(ACTIVITIES, 0.0) | {"compute": 10.0} | seconds, 10, {}, waits)


def test_stragglers_are_compared_with_the_lower_median():
    assert find_stragglers({0: 0.1, 1: 0.15}) == [1]
    assert find_stragglers({0: 1, 1: 1, 2: 1.4, 3: 9}) == [3]
    assert find_stragglers({}) == []


@pytest.mark.parametrize(
    ("workers", "synchronous", "cause"),
    [
        ([totals(exchange=1, data=1)] * 2, True, None),
        ([totals(exchange=5)] * 2, True, "link"),
        ([totals(exchange=12), totals(compute=20, exchange=2)], True, "straggler"),
        ([totals(exchange=40), totals(compute=20, exchange=30)], True, "link"),
        ([totals([(1, 1), (2, 9)], exchange=10), totals([(1, 9), (2, 1)], exchange=10)], True, "straggler"),
        ([totals(exchange=5), totals(exchange=5), totals(checkpoint=5)], True, "checkpoint"),
        ([totals(data=5)], True, "data"),
        ([totals(evaluation=9), totals()], False, "evaluation"),
        ([totals(), totals(compute=30)], False, None),
    ],
)
def test_the_bottleneck_is_what_the_workers_wait_for(workers, synchronous, cause):
    found = find_bottleneck(dict(enumerate(workers)), synchronous, equal_steps=False, simulated=False)
    assert (found and found["cause"]) == cause


def test_one_host_has_no_link_to_blame():
    found = find_bottleneck({0: totals(exchange=5), 1: totals(exchange=5)}, True, False, False, has_link=False)
    assert found["cause"] == "host" and "link" not in found["message"] and "compress" not in found["message"]


def test_asynchronous_workers_with_equal_steps_wait_for_the_straggler_at_the_end():
    found = find_bottleneck({0: totals(), 1: totals(compute=30)}, False, equal_steps=True, simulated=False)
    assert found["message"] == (
        "the job lost 33% of its time, mainly to waiting for a straggler (worker 1); try train.stop=total"
    )


def test_totals_grow_while_the_events_stay_bounded():
    recorder = Recorder()
    recorder.start(time.monotonic(), torch.device("cpu"))
    for step in range(3000):
        recorder.switch("compute")
        recorder.send(1, 10, key=step)
        recorder.confirm(step)
        recorder.end_step(step, time.monotonic())
    assert recorder.steps > 2900
    recorder.update()
    assert (recorder.steps, recorder.sent_bytes) == (3000, {"1": 30000})
    assert max(map(len, recorder.timeline().values())) == 200


@pytest.mark.slow
def test_simulated_totals_are_exact_and_survive_a_resume(capsys):
    job = DDP, "simulate={step_time: [1, 3, 1]}"
    simulated_jobs.train("run", *job, "train.steps=7")
    summary = simulated_jobs.train("run", *job, "--resume", "auto")
    assert [(one["compute"], one["exchange"]) for one in summary["time_breakdown"]] == [(20, 40), (60, 0), (20, 40)]
    assert summary["stragglers"] == [1]
    assert summary["traffic"][2] == {"rank": 2, "sent_bytes_to": {"0": 20 * (1024 * 4 // 3)}}
    sentence = capsys.readouterr().out.splitlines()[-1]
    assert sentence.startswith("the job lost 44% of its simulated time, mainly to waiting for a straggler (worker 1)")


@pytest.mark.slow
def test_workers_that_take_turns_at_being_slow_do_not_blame_the_link():
    summary = simulated_jobs.train("run", DDP, "simulate.step_time=support.simulated_jobs:taking_turns")
    assert (summary["stragglers"], summary["bottleneck"]["cause"]) == ([], "straggler")


METHODS = {
    "gosgd": ("{method: gosgd, rho: 1}", {"1", "2"}),
    "diloco": ("{method: diloco, tau: 4, overlap_steps: 2, compress: int8}", {"1", "2"}),
    "downpour": ("{method: downpour, n_push: 2, n_fetch: 3}", {"server"}),
    "balanced_sync": ("{method: balanced_sync}", {"1"}),
    "fully_sync": ("{method: fully_sync}", {"1"}),
    "persyn": ("{method: persyn, tau: 4}", {"1"}),
    "easgd": ("{method: easgd, tau: 4}", {"1"}),
    "matrix": ("{method: matrix, schedule: [[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]}", {"2"}),
    "p2p": ("{method: p2p}", {"1", "2"}),
    "async_diloco": ("{method: async_diloco, period: 3}", {"1", "2"}),
}


@pytest.mark.slow
@pytest.mark.in_ci("real-diloco", "real-downpour", "simulated-gosgd")
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("clock", ["real", "simulated"])
def test_bytes_per_peer_add_up_and_each_message_is_an_arrow(method, clock):
    exchange, peers = METHODS[method]
    simulate = "simulate=null" if clock == "real" else "simulate.bandwidth=9kB/s"
    summary = simulated_jobs.train("run", f"exchange={exchange}", simulate, "train.stop=each")
    logged = lines(Path("run/workers/0/metrics.jsonl"))
    sent = {peer: nbytes for line in logged for peer, nbytes in line["sent_bytes_to"].items()}
    assert logged[-1]["timed_steps"] == 20
    assert sum(sent.values()) == logged[-1]["total_sent_bytes"]
    assert summary["traffic"][0]["sent_bytes_to"].keys() <= peers
    assert all(one["compute"] > 0 and (one["data"] > 0) == (clock == "real") for one in summary["time_breakdown"])
    write_trace(Path("run"), Path("trace.json"))
    events = json.loads(Path("trace.json").read_text())["traceEvents"]
    assert {event["pid"] for event in events} == {0, 1, 2}
    starts, ends = ({event["id"]: event for event in events if event["ph"] == phase} for phase in "sf")
    assert len(starts) == len(ends) == sum(event["name"] == "send" for event in events) * (method != "downpour")
    assert all(starts[key]["ts"] <= ends[key]["ts"] and starts[key]["pid"] != ends[key]["pid"] for key in starts)
    # In real time, the peers of an asynchronous worker may start too late to receive anything from it.
    if clock == "simulated" or method not in ("gosgd", "p2p", "async_diloco"):
        assert {str(one["args"]["peer"]) for one in events if one["name"] == "send" and one["pid"] == 0} == peers


@pytest.mark.slow
def test_the_breakdown_of_a_loop_includes_what_its_stopwatch_measures():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    sleeps = {"straggler_s": 0.2, "data_s": 0.01, "evaluation_s": 0.2, "checkpoint_s": 0.1}
    run = {"workers": 2, "dir": "run", "eval_every": 4, "checkpoint_every": 4}
    job = {"name": "paced", "loop": {"name": "support.paced_loop:train", **sleeps}, "train": {"steps": 9}, "run": run}
    Path("job.yaml").write_text(json.dumps(job))
    assert main(["train", "job.yaml", DDP]) == 0
    fast, slow = simulated_jobs.summary("run")["time_breakdown"]
    stopwatch = json.loads(Path("stopwatch-0.json").read_text())
    assert 9 * 0.01 <= fast["data"] <= stopwatch["data"]
    assert fast["evaluation"] >= stopwatch["evaluation"] >= 0.4
    assert fast["checkpoint"] >= 0.2
    assert stopwatch["compute"] <= fast["compute"] < slow["compute"] - fast["exchange"] / 4
    assert fast["exchange"] > slow["exchange"], "DDP waits within the backward pass"
    board = EventAccumulator("run/tb/worker-0").Reload()
    assert board.Scalars("time_breakdown/exchange")[-1].value == pytest.approx(fast["exchange"])
    assert board.Scalars("sent_bytes_to/1")[-1].value == 9 * 72 * 4


@pytest.mark.slow
def test_the_built_in_loop_counts_the_wait_in_the_backward_pass_and_exports_it(capsys):
    optimizer = "optimizer={name: 'support.paced_loop:StragglingSGD', lr: 0.1}"
    summary = simulated_jobs.train("run", DDP, optimizer, "simulate=null", "run.workers=2", "train.steps=5")
    assert summary["time_breakdown"][0]["exchange"] > 0.2
    assert main(["report", "run", "--timeline", "run"]) == 2
    assert "--timeline: got run, expected a writable file" in capsys.readouterr().err
    assert main(["report", "run", "--timeline", "trace.json"]) == 0
    events = json.loads(Path("trace.json").read_text())["traceEvents"]
    waited_us = sum(event["dur"] for event in events if (event["name"], event["pid"]) == ("exchange", 0))
    assert waited_us / 1e6 == pytest.approx(summary["time_breakdown"][0]["exchange"], abs=1e-3)


def test_hosts_are_aligned_by_the_clock_of_the_job_and_missing_ones_are_named(tmp_path):
    files = {
        "env.json": {"workers": 3},
        "final/summary.json": {"worker_hosts": {"0": "a", "1": "b", "2": "c"}},
        "workers/0/timeline.json": {"compute": [[5, 6]], "send": [], "clock_offsets": {"unix": 7, "job-0": 0}},
        "workers/1/timeline.json": {"compute": [[97, 98]], "send": [], "clock_offsets": {"unix": 3, "job-0": -90}},
    }
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(json.dumps(content))
    directory = RunDirectory(tmp_path)
    assert [one["compute"] for one in read_timelines(directory).values()] == [[[0, 1]], [[2, 3]]]
    assert "missing for worker 2; copy the workers/ folder from c " in describe_missing(directory)
