"""Jobs under injected faults: accuracy, push-sum mass, and the comparison that `gosgd chaos` prints."""

import json
import re
import signal
import subprocess
import time
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file
from support.commands import ROOT, main
from support.launching import job_directories, processes, started, steps_made, until
from torch import nn

import gosgd
from gosgd.configs import load
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.chaos.comparison import with_run_overrides
from gosgd.launch.chaos.fault_injector import FaultInjector, ProgressSnapshot, WorkerRestart
from gosgd.launch.chaos.fault_schedule import Fault, FaultRates
from gosgd.launch.chaos.results import JobRecord, compare_runs
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.supervisor import Supervisor
from gosgd.trainers.config import RunConfig

SLEEPY = """\
name: sleepy
data: {name: digits, batch_size: 16}
model: {name: mlp, hidden: [16]}
optimizer: {name: 'benchmarks.common.sleeping_optimizer:SleepingSGD', lr: 0.2, sleep_s: 0.04}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 60}
run: {workers: 8, log_every: 10, eval_every: 25, tensorboard: false}
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_eight_workers_survive_fifteen_faults_and_conserve_push_sum_mass(tmp_path, monkeypatch, capsys):
    """The faults span worker start-up and shutdown, and also hit restarted workers."""
    monkeypatch.syspath_prepend(str(ROOT))
    (tmp_path / "sleepy.yaml").write_text(SLEEPY)
    seconds = 10
    rates = FaultRates(kill_every=seconds / 9, stop_every=seconds / 6, stop_for=1.0, again=0.2, seed=2)
    schedule = rates.schedule(8, seconds)
    assert len(schedule) == 15
    assert {fault.kind for fault in schedule} == {"kill", "kill_again", "stop"}
    assert 0 in {victim for fault in schedule if fault.kind != "stop" for victim in fault.victims}
    plan = make_plan(
        with_run_overrides(load(str(tmp_path / "sleepy.yaml"), [], RunConfig), 300, tmp_path / "run"), "never"
    )
    injector = FaultInjector(schedule, prompt=True, last=True)
    with ForkServer() as fork_server:
        assert Supervisor(plan, fork_server, injector).run() == 0
    capsys.readouterr()
    struck = [event for event in injector.events if event["event"] != "continue"]
    assert len(struck) >= 15
    told = JobRecord.of(plan.directory, injector, 8)
    assert len(told.ledgers) > 5
    assert all(told.ledgers)
    assert told.summary["mass_total"] == 1.0
    assert told.summary["steps"] == 300
    assert told.summary["accuracy"] > 0.9
    assert any(one.killed_again for one in told.recoveries), "a restarted worker was killed again before its first step"
    dead_at_the_end = [one for one in told.recoveries if one.first_step is None and not one.killed_again]
    assert all(one.killed > injector.began + seconds / 2 for one in dead_at_the_end), "all others restarted"
    assert job_directories() == []
    assert processes(tmp_path) == []


@pytest.mark.slow
def test_chaos_compares_faulty_run_with_fault_free_baseline(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(str(ROOT))
    (tmp_path / "sleepy.yaml").write_text(SLEEPY)
    text = ["data={name: text, context: 16, test_tokens: 2000}", "model={name: gpt, layers: 1, heads: 1, width: 16}"]
    faults = [*text, "--kill-every", "2s", "--partition-every", "4s", "--partition-for", "0.5s", "--stop-every", "3s"]
    command = ["chaos", str(tmp_path / "sleepy.yaml"), "--workers", "2", "--steps", "80", "--duration", "4s"]
    assert main([*command, *faults, "--stop-for", "0.5s", "--out", str(tmp_path / "out")]) == 0
    said = capsys.readouterr().out
    assert re.search(r"steps kept .*perplexity +[\d.]+, undisturbed [\d.]+\n", said, re.DOTALL)
    found = json.loads((tmp_path / "out" / "chaos.json").read_text())
    assert found["ledger_balanced"] is True
    assert found["mass_total"] == 1.0
    assert set(found["faults"]) >= {"kill", "stop", "partition", "heal", "continue"}
    assert (tmp_path / "out" / "chaos.png").stat().st_size > 10_000
    assert job_directories() == []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--kill-every", "5x"], "argument --kill-every: got '5x', expected a time such as 30s, 10m or 1.5h"),
        ([], "got no faults, expected at least one of --kill-every"),
        (["--kill-every", "5s", "--workers", "1"], "got 1 worker, expected at least 2"),
        (["--several-every", "5s", "--several", "2", "--workers", "2"], "--several: got 2, expected fewer than"),
        (["--several-every", "5s", "--several", "-1"], "--several: got -1, expected at least 1"),
        (["--kill-every", "5s", "--steps", "-5"], "--steps: got -5, expected at least 1"),
        (["--kill-every", "5s", "--duration", "0"], "--duration: got 0 s, expected at least 1 s"),
        (["--partition-every", "5s", "exchange={method: none}"], "--partition-every: got exchange.method none"),
    ],
)
def test_invalid_options_of_chaos_are_rejected(options, expected, tmp_path, capsys):
    arguments = ["chaos", "digits", *options, "--out", str(tmp_path / "out")]
    try:
        code = main(arguments)
    except SystemExit as end:
        code = end.code
    assert code == 2
    assert expected in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_chaos_rejects_too_short_run_and_expands_tilde_in_output_path(job, capsys, monkeypatch):
    monkeypatch.setenv("HOME", str(job))
    command = ["chaos", "small.yaml", "--steps", "5", "train.stop=each", "--duration", "1s", "--kill-every", "1h"]
    assert main([*command, "--out=~/out"]) == 1  # the shell does not expand this ~
    assert capsys.readouterr().err.endswith("which is too short for a comparison; raise --steps\n")
    assert main([*command, "--out=~/out"]) == 2
    assert f"--out: got {job}/out, which is not empty" in capsys.readouterr().err


@pytest.mark.slow
def test_sigterm_aborts_chaos_even_if_job_exits_0(job, capsys):
    """A job ends with exit code 0 after SIGTERM, but there are no results to compare."""
    (job / "slowly").touch()
    command = ["chaos", "own.yaml", "--steps", "1500", "--kill-every", "5s", "--out", "out"]
    with started(job, *command) as process:
        until(lambda: steps_made(0) > 5 and steps_made(1) > 5)
        process.send_signal(signal.SIGTERM)
        out, err = process.communicate()
    assert (process.returncode, out) == (128 + signal.SIGTERM, ""), err
    assert err.splitlines()[-1].startswith("gosgd: interrupted after step ")


def stepping(directory: ShmDirectory, after: int, steps: int) -> gosgd.GoSGD:
    """Return the exchange of a single-worker job that resumed at step `after` and took `steps` more steps."""
    exchange = gosgd.GoSGD(nn.Linear(2, 2), job=Job(0, 1, 0, directory, supervised=True), rho=0.5)
    exchange.start(after)
    for _ in range(steps):
        exchange.step()
    return exchange


def test_fault_injector_tracks_steps_across_full_job_restart():
    first, second = (ShmDirectory.create(1, 1) for _ in range(2))
    try:
        with subprocess.Popen(["sleep", "60"]) as victim:
            process = SimpleNamespace(pid=victim.pid, began=0.0)
            injector = FaultInjector([Fault(0.0, "kill", (0,))])
            injector.prepare(first)
            worker = stepping(first, 0, 5)
            injector.poll([process])
            assert victim.wait() == -signal.SIGKILL
        worker.close()
        injector.prepare(second)
        time.sleep(0.3)  # long enough for the injector to take a new snapshot
        process.began = time.time()
        injector.poll([process])
        worker = stepping(second, 3, 1)
        time.sleep(0.3)
        injector.poll([process])
        worker.close()
    finally:
        first.remove()
        second.remove()
    assert [snapshot.steps for snapshot in injector.snapshots] == [5, 5, 4], (
        "two of five steps were lost, one was added"
    )
    (recovery,) = injector.recoveries
    assert recovery.first_step is not None
    assert [rank for rank, _, _ in injector.down] == [0]


@pytest.mark.slow
@given(
    st.integers(2, 20),
    st.floats(5, 500),
    st.builds(FaultRates, kill_every=st.floats(1, 50), stop_every=st.floats(1, 50), several_every=st.floats(5, 90)),
)
def test_fault_schedule_is_sorted_within_duration_and_deterministic(workers, seconds, rates):
    schedule = rates.schedule(workers, seconds)
    assert schedule == rates.schedule(workers, seconds)
    assert [fault.at_s for fault in schedule] == sorted(fault.at_s for fault in schedule)
    for fault in schedule:
        assert 0 <= fault.at_s <= seconds
        assert len(set(fault.victims)) == len(fault.victims) < workers
        assert all(0 <= victim < workers for victim in fault.victims)


def told(steps, down=(), waits=(), recoveries=(), workers=2) -> JobRecord:
    snapshots = [
        ProgressSnapshot(100.0 + second, made, workers, second == len(steps) - 1) for second, made in enumerate(steps)
    ]
    summary = {"mass_total": 1.0, "mass_lost": 0.0, "accuracy": 0.9, "consensus_error": 0.0}
    return JobRecord(workers, 100.0, snapshots, [], list(recoveries), list(down), list(waits), [True], summary)


def test_metrics_comparing_faulty_and_fault_free_runs_match_known_values():
    """Two workers take ten steps per second each, for ten seconds. In the faulty run, one is down for four seconds."""
    undisturbed = told([20 * second for second in range(11)], waits=[(0, 100.0, 101.0, 3.0)])
    steps = [0, 20, 40, 50, 60, 70, 80, 100, 120, 140, 160]
    waits = [(1, 101.0, 103.0, 9000.0), (0, 103.0, 104.0, 4.0), (1, 108.0, 109.0, 5.0)]
    recoveries = [WorkerRestart(1, 102.0, 1, 105.0, 106.0), WorkerRestart(1, 109.0, 2, killed_again=True)]
    found = compare_runs(undisturbed, told(steps, [(1, 102.0, 106.0)], waits, recoveries))
    assert (found["seconds"], found["steps"], found["steps_undisturbed"]) == (10.0, 160.0, 200.0)
    assert found["kept"] == pytest.approx(0.8)
    assert found["kept_without_downtime"] == pytest.approx(1.0)
    assert (found["longest_wait_ms"], found["longest_wait_undisturbed_ms"]) == (5.0, 3.0)
    assert found["recovery_s"] == {"median": 4.0, "max": 4.0}
    assert found["up_to_training_s"] == {"median": 1.0, "max": 1.0}
    assert found["not_recovered"] == 0
    assert (found["accuracy"], found["accuracy_undisturbed"]) == (0.9, 0.9)


@pytest.mark.slow
def test_job_failing_in_first_step_aborts_chaos_and_prints_worker_log(job, capsys):
    failing = ["model={name: 'parts:Failing', how: bug}", "run.restarts=1"]
    assert main(["chaos", "own.yaml", *failing, "--duration", "20s", "--kill-every", "5s", "--out", "out"]) == 1
    err = capsys.readouterr().err
    assert re.search(r"worker [01] \| RuntimeError: got points,", err), err
    assert processes(job) == []


def test_the_longest_time_without_a_step_is_reported():
    found = compare_runs(told([0, 2, 4, 6, 8, 10, 12, 14]), told([0, 2, 2, 4, 4, 4, 4, 6]))
    assert (found["longest_pause_s"], found["longest_pause_undisturbed_s"]) == (3.0, 0.0)


@pytest.mark.slow
@pytest.mark.nightly
def test_balanced_sync_model_is_unchanged_by_kills_freezes_and_network_partitions(job):
    (job / "slowly").touch()  # so the job outlasts its faults on any machine
    given = ["own.yaml", "exchange={method: balanced_sync, silence_s: 1}", "--workers", "3", "--steps", "250"]
    faults = ["--kill-every=2", "--stop-every=2", "--stop-for=1.5", "--partition-every=2", "--partition-for=1.5"]
    assert main(["chaos", *given, "--duration=4", *faults, "--out", "out"]) == 0
    found = json.loads((job / "out/chaos.json").read_text())
    assert {"kill", "stop", "partition"} <= {*found["faults"]}
    assert found["steps"] <= 3 * 250
    with_faults, without = (
        load_file(job / f"out/{name}/final/model.safetensors") for name in ("disturbed", "undisturbed")
    )
    torch.testing.assert_close(with_faults, without)
