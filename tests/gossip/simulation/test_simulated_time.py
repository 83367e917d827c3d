"""Jobs with a `simulate` section match closed-form times, are reproducible, and survive worker failures."""

import json
import os
import signal
import time
from pathlib import Path

import pytest
from support import commands
from support.remote_objects import until
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, JOB, command, outcome, summary, train

import gosgd
from gosgd.gossip.simulation import turns
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.launch.cli.main import main

LINK = ["simulate.bandwidth=512B/s", "simulate.latency=100ms"]
COPY, LATENCY = 2.0, 0.1
"""Seconds that the simulated link needs for the 1,024 bytes of weights, and for an empty message."""
ALL_REDUCE = 2 * (3 - 1) * (LATENCY + COPY / 3)
STRAGGLER = "simulate.step_time=[1, 1, 4]"
METHODS = {
    "p2p": "exchange={method: p2p}",
    "async_diloco": "exchange={method: async_diloco}",
    "gosgd": "exchange={method: gosgd, rho: 0.5}",
    "gosgd_blocks": "exchange={method: gosgd, rho: 0.9, blocks: 4, slots: 1, compress: int8, max_bandwidth: 700}",
    "gosgd_auto": "exchange={method: gosgd, rho: auto, blocks: 16}",
    "gosgd_adaptive": "exchange={method: gosgd, rho: 0.5, peers: adaptive}",
    "downpour": "exchange={method: downpour, n_push: 5, n_fetch: 5}",
    "easgd_async": "exchange={method: easgd, mode: async, tau: 5}",
    "none": "exchange={method: none}",
    "persyn": "exchange={method: persyn, tau: 5}",
    "easgd": "exchange={method: easgd, tau: 5}",
    "fully_sync": "exchange={method: fully_sync}",
    "balanced_sync": "exchange={method: balanced_sync}",
    "ring": "exchange={method: matrix, schedule: ring, tau: 5}",
    "streamed_persyn": "exchange={method: persyn, tau: 3, blocks: 3, overlap_steps: 2}",
    "streamed_ring": "exchange={method: matrix, schedule: [[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]], tau: 3,"
    " blocks: 3, overlap_steps: 2}",
}
CLOSED_FORMS = {
    "persyn": ([STRAGGLER, *LINK], 20 * 4 + 4 * ALL_REDUCE),
    "easgd": (LINK, 20 + 4 * ALL_REDUCE),
    "fully_sync": (["simulate.step_time=support.simulated_jobs:taking_turns", *LINK], 20 * (3 + ALL_REDUCE)),
    "balanced_sync": (["simulate.step_time=[1, 2, 2]", "exchange.split=[2, 1, 1]", *LINK], 20 * (1.6 + ALL_REDUCE)),
    "ring": (["run.workers=4", *LINK], 20 + 4 * (LATENCY + 2 * COPY)),
    "none": ([STRAGGLER, *LINK], 20 * 4),
    # The workers take 2.25 steps per second in total, so 60 steps take 27 s. Steps already in progress end at 28 s.
    "gosgd": ([STRAGGLER, *LINK], 28),
    # Three model copies cross the server's link in each direction. A push plus a fetch takes two round trips.
    "downpour": (["train.stop=each", *LINK], 20 + 4 * (2 * 3 * COPY + 4 * LATENCY)),
    "easgd_async": (["train.stop=each", *LINK], 20 + 4 * (2 * 3 * COPY + 2 * LATENCY)),
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def reasons(result):
    return [deviation["reason"] for deviation in result["deviations"]]


@pytest.mark.parametrize(
    "method", [name if name == "gosgd" else pytest.param(name, marks=pytest.mark.slow) for name in CLOSED_FORMS]
)
@pytest.mark.in_ci("persyn", "fully_sync", "balanced_sync", "ring", "downpour")
def test_the_simulated_time_equals_the_closed_form(method, capsys):
    overrides, seconds = CLOSED_FORMS[method]
    result = train("run", METHODS[method], *overrides)
    assert result["simulated_seconds"] == pytest.approx(seconds, rel=1e-12)
    assert result["deviations"] == []
    assert "simulated seconds" in capsys.readouterr().out
    for file in Path("run").rglob("metrics.jsonl"):
        times = [line["simulated_seconds"] for line in lines(file)]
        assert times == sorted(times) and 0 < times[-1] <= result["simulated_seconds"]


@pytest.mark.slow
def test_int8_messages_take_the_time_of_the_simulated_model():
    # The real model's blocks are too small to be quantized, but those of the simulated 64 MB model are not.
    exchange = "exchange={method: gosgd, rho: 0.125, blocks: 8, compress: int8}"
    train("run", exchange, "run.workers=2", "simulate={step_time: 1, model_size: 64MB, bandwidth: 17MB/s}")
    sends = json.loads(Path("run/workers/0/timeline.json").read_text())["send"]
    assert min(end - start for start, end in sends) == pytest.approx(1 / 8)


@pytest.mark.slow
def test_the_regularizer_statistics_of_balanced_sync_cost_bytes_and_time():
    job = METHODS["balanced_sync"], "model={name: mlp, hidden: [8]}", "simulate.bandwidth=512B/s"
    plain, shade = train("plain", *job), train("shade", *job, "regularizers=[{name: shade}]")
    nbytes = 20 * (2 * 2 / 3) * 4 * (4 * 8 + 1)  # each step all-reduces four sums per unit and one count
    assert shade["sent_bytes_per_worker"] - plain["sent_bytes_per_worker"] == pytest.approx(nbytes)
    assert shade["simulated_seconds"] - plain["simulated_seconds"] == pytest.approx(nbytes / 512)


@pytest.mark.slow
def test_load_balancing_follows_the_simulated_speeds():
    train("run", METHODS["balanced_sync"], "simulate.step_time=[1, 2, 2]")
    *_, before, last = lines(Path("run/workers/0/metrics.jsonl"))
    assert last["exchange"]["part"] == 12
    assert last["simulated_seconds"] - before["simulated_seconds"] == pytest.approx(5 * 12 / 8)


@pytest.mark.slow
def test_a_worker_waits_only_for_its_neighbours():
    pair = "exchange={method: matrix, schedule: [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]}"
    train("run", pair, "run.allow=separate_models", "simulate.step_time=[1, 2, 4]")
    ends = [lines(Path(f"run/workers/{rank}/metrics.jsonl"))[-1]["simulated_seconds"] for rank in range(3)]
    assert ends == [40, 40, 80]


@pytest.mark.slow
def test_the_timeline_does_not_count_the_wait_for_a_slow_neighbour_as_sending():
    train("run", METHODS["ring"], "run.workers=4", "simulate.step_time=[1, 1, 1, 4]", "simulate.latency=0.5")
    timeline = json.loads(Path("run/workers/0/timeline.json").read_text())
    assert sorted(timeline["send"])[:2] == [[5, 5.5], [20, 20.5]]
    assert timeline["compute"][4:6] == [[4, 5], [20.5, 21.5]]


@pytest.mark.slow
def test_a_message_is_merged_only_after_it_has_arrived():
    train("run", "run.workers=2", "run.log_every=1", "exchange.rho=1", "exchange.peers=uniform", *LINK)
    received = [line["exchange"]["received"] for line in lines(Path("run/workers/1/metrics.jsonl"))]
    assert received[:4] == [0, 0, 0, 1], "it is sent at 1 s, and arrives at 3.3 s"


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.in_ci("async_diloco", "gosgd_auto")
def test_wall_clock_delays_do_not_change_result(method, monkeypatch):
    train("plain", METHODS[method], IRREGULAR)
    monkeypatch.setenv("DELAYS", "1")
    train("delayed", METHODS[method], IRREGULAR)
    assert outcome("delayed") == outcome("plain")


@pytest.mark.slow
def test_a_simulated_model_is_streamed_in_the_blocks_of_a_real_one():
    train("run", "exchange.rho=0.125", "simulate={step_time: 1, model_size: 100MB, bandwidth: 25MB/s}")
    sends = json.loads(Path("run/workers/0/timeline.json").read_text())["send"]
    assert sends[:16] == [[step, step + 0.5] for step in range(1, 17)], "an eighth after each step"
    sent = [line["exchange"]["sent_bytes"] for line in lines(Path("run/workers/0/metrics.jsonl"))]
    assert sent[:3] == [steps * 1024 // 8 for steps in (5, 10, 15)]


@pytest.mark.slow
@pytest.mark.nightly  # test_explain_against_simulation.py covers this in CI
def test_explain_predicts_the_traffic_of_the_automatic_rate(capsys):
    settings = ["exchange.rho=auto", "simulate={step_time: 1, model_size: 100MB, bandwidth: 25MB/s}", "train.steps=40"]
    train("run", *settings)
    sent = {line["step"]: line["exchange"]["sent_bytes"] for line in lines(Path("run/workers/0/metrics.jsonl"))}
    capsys.readouterr()
    assert main(["explain", "job.yaml", *settings, "--json"]) == 0
    predicted = json.loads(capsys.readouterr().out)["cluster"]["this"]["inter_node_bytes"]
    assert 0.9 * 25e6 < predicted < 25e6
    assert (sent[35] - sent[10]) / 25 / 1024 * 100e6 == pytest.approx(predicted, rel=0.05)


@pytest.mark.slow
def test_a_stream_keeps_its_mass_ledger_when_a_worker_is_killed(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    result = train("run", METHODS["gosgd_auto"], IRREGULAR)
    assert result["mass_total"] == 1 and result["mass_lost"] > 0


@pytest.mark.slow
def test_worker_that_is_slow_to_shut_down_is_not_marked_unresponsive(monkeypatch):
    close = AsynchronousClock.close

    def close_late(clock):
        time.sleep(0.6)  # longer than the other workers' 0.25 s failure check interval
        close(clock)

    monkeypatch.setattr(AsynchronousClock, "close", close_late)
    assert main(command("run", METHODS["easgd_async"])) == 0  # the forked workers inherit the patch
    assert not reasons(summary("run"))


@pytest.mark.slow
def test_a_recovery_from_diverged_weights_is_reproducible(monkeypatch):
    monkeypatch.setenv("FAULT", "nan")
    train("plain", IRREGULAR)
    monkeypatch.setenv("DELAYS", "1")
    train("delayed", IRREGULAR)
    assert lines(Path("plain/workers/1/metrics.jsonl"))[-1]["exchange"]["recoveries"] == 1
    assert outcome("delayed") == outcome("plain")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "downpour", "none", "balanced_sync", "p2p", "async_diloco"])
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGTERM"])
@pytest.mark.in_ci("SIGKILL-gosgd")
def test_summary_reports_failed_worker(method, fault, monkeypatch, capsys):
    monkeypatch.setenv("FAULT", fault)
    result = train("run", METHODS[method], IRREGULAR)
    assert any(reason.startswith("worker 1 ") for reason in reasons(result))
    if not result["interrupted"]:  # the run counts as interrupted if the signalled worker exits last
        assert result["steps"] >= 20
        assert "reproducible" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("method", ["persyn", "streamed_persyn", "streamed_ring"])
@pytest.mark.in_ci("streamed_ring")
def test_full_restart_restores_simulated_clocks_from_checkpoint(method, monkeypatch):
    settings = [METHODS[method], IRREGULAR, "simulate.bandwidth=100B/s", "run.checkpoint_every=4"]
    plain = train("plain", *settings)
    monkeypatch.setenv("FAULT", "SIGKILL")
    restarted = train("restarted", *settings)
    assert restarted["simulated_seconds"] == plain["simulated_seconds"]
    assert restarted["sent_bytes_per_worker"] == plain["sent_bytes_per_worker"]
    assert outcome("restarted")[0] == outcome("plain")[0]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "downpour"])
@pytest.mark.in_ci("downpour")
def test_resume_continues_simulated_time_and_is_noted_in_summary(method, capsys):
    train("run", METHODS[method])
    result = train("run", METHODS[method], "train.steps=30", "--resume", "auto")
    assert 30 <= result["simulated_seconds"] <= 32
    assert reasons(result) == ["the job was resumed from a checkpoint"]
    assert main(command("run", METHODS[method], "simulate=null", "train.steps=40", "--resume", "auto")) == 2
    assert "expected simulated time" in capsys.readouterr().err


def impatient(arguments):
    turns.SUSPEND_TIMEOUT_S = 0.5
    return commands.gosgd(arguments)


def patient(arguments):
    turns.SUSPEND_TIMEOUT_S = 600.0
    return commands.gosgd(arguments)


def train_with_pause(program, may_continue):
    environment = commands.environment() | {"FAULT": "SIGSTOP"}
    with commands.Command(Path.cwd(), command("paused", IRREGULAR), environment, program) as job:
        until(lambda: Path("victim").exists() and Path("victim").read_text())
        pid = int(Path("victim").read_text())
        until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("T"))
        until(may_continue)
        os.kill(pid, signal.SIGCONT)
        assert job.wait() == 0, job.output(1)
    return summary("paused")


@pytest.mark.slow
def test_short_worker_pause_does_not_change_result():
    def others_have_noticed():
        return any(Path(os.environ["GOSGD_SHM_DIR"]).glob("*/turns/waiting/*"))

    assert train_with_pause(patient, others_have_noticed)["deviations"] == []
    train("plain", IRREGULAR)
    assert outcome("paused") == outcome("plain")


@pytest.mark.slow
def test_peers_finish_job_while_one_worker_is_suspended():
    result = train_with_pause(impatient, Path("paused/workers/0/timeline.json").exists)
    assert reasons(result) == ["worker 1 was unresponsive"]
    assert result["mass_total"] == 1


@pytest.mark.slow
def test_the_python_interface_takes_a_function_for_the_step_time():
    job = JOB | {"data": {"name": "digits"}, "optimizer": {"name": "sgd", "lr": 0.1}, "exchange": {"method": "none"}}
    job |= {"simulate": {"step_time": lambda rank, step: step + 1}, "run": {"tensorboard": False}}
    assert gosgd.train(job).summary["simulated_seconds"] == sum(range(1, 21))


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("exchange={method: 'support.simulated_jobs:Talkative', tau: 2}", "exchange.rule"),
        ("train.shard=2", "train.shard=1"),
        ("simulate.bandwidth=[1Gbit/s, null]", "each of the 3 nodes"),
        ("simulate.model_size=7B", "float32 parameters are 4GB"),
        ("simulate={jitter: 0.5}", "simulate.step_time"),
        ("simulate.step_time=0", "simulate.step_time"),
        ("simulate.step_time=.nan", "a positive number of seconds"),
        ("simulate.latency=.inf", "5ms"),
        ("simulate.bandwidth=1gb/s", "1Gbit/s or 125MB/s"),
        ("simulate.step_time=fast", "module:function"),
        ("simulate.step_time=[1, 2]", "each of the 3 workers"),
        ("simulate.step_time=support.simulated_jobs:at_random", "simulate.jitter"),
        ("simulate.step_time=support.simulated_jobs:negative", "a positive number of seconds"),
        ("simulate.bandwidth=1e9", "1Gbit/s"),
        ("simulate.bandwidth=0Gbit/s", "1Gbit/s"),
        ("simulate.step_time=[1, -1, 1]", "got -1, expected a positive number"),
        ("simulate.latency=-2", "5ms"),
        ("simulate.latency=5 parsecs", "5ms"),
    ],
)
def test_unsupported_configuration_is_rejected_with_hint(override, expected, capsys):
    assert main([*command("run", override), "--dry-run"]) == 2
    assert expected in capsys.readouterr().err
    assert main(["validate", "job.yaml", override]) == 2


def test_a_job_for_several_nodes_is_rejected(capsys):
    assert main(["launch", "slurm", *command("run")[1:], "--nodes", "2", "--workers-per-node", "2"]) == 2
    assert "simulate=null" in capsys.readouterr().err


@pytest.mark.gpu
@pytest.mark.nightly  # test_jobs_on_gpus.py covers simulated GPU workers in CI, without new interpreters
@pytest.mark.parametrize("method", ["gosgd", "ring", "downpour"])
def test_workers_on_gpus_take_the_same_simulated_time(method):
    overrides, seconds = CLOSED_FORMS[method]
    if method == "ring":  # two workers, so that each can have a GPU for NCCL
        overrides, seconds = ["run.workers=2", *LINK], 20 + 4 * (LATENCY + COPY)
    Path("support").symlink_to(commands.ROOT / "tests/support")  # GPU workers are spawned and must import it
    assert train("run", METHODS[method], *overrides)["simulated_seconds"] == pytest.approx(seconds)
