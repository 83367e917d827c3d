"""`run.checkpoint_every: auto`: when checkpoints come, that they change no result, and that jobs resume from them."""

import re
from pathlib import Path

import pytest
from support import loop_jobs
from support.cluster_of_hosts import Cluster
from support.frequent_checkpoints import OPTIMIZER
from support.simulated_jobs import IRREGULAR, command, outcome, train

from gosgd.gossip.methods import METHODS
from gosgd.launch.cli.main import main
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.utils.save_interval import save_interval_s

EXCHANGES = {
    "none": "{method: none}",
    "fully_sync": "{method: fully_sync}",
    "balanced_sync": "{method: balanced_sync}",
    "persyn": "{method: persyn, tau: 3}",
    "persyn_overlapped": "{method: persyn, tau: 4, blocks: 2, overlap_steps: 3}",
    "matrix": "{method: matrix, schedule: ring, compress: int8}",
    "diloco": "{method: diloco, tau: 4, blocks: 2, overlap_steps: 2, compress: int4}",
    "easgd": "{method: easgd, tau: 3}",
    "easgd_async": "{method: easgd, tau: 3, mode: async}",
    "downpour": "{method: downpour, n_push: 3, n_fetch: 4}",
    "gosgd": "{method: gosgd, rho: 0.5}",
    "gosgd_compressed": "{method: gosgd, rho: 0.5, blocks: 2, compress: modulo}",
    "async_diloco": "{method: async_diloco, period: 3}",
    "p2p": "{method: p2p}",
}
MOMENTUM = "optimizer.momentum=0.9"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved_steps(run):
    """Return the steps of each worker's checkpoints."""
    folders = sorted(Path(run).glob("checkpoints/worker-*"))
    return [sorted(int(file.stem.removeprefix("step-")) for file in folder.iterdir()) for folder in folders]


@pytest.mark.parametrize(
    ("pause_s", "write_s", "interval_s"),
    [(0.01, 0.1, 60), (0.5, 1.5, 200), (5, 60, 900), (5, 2000, 900), (18, 0, 900), (30, 30, 1500)],
)
def test_the_interval_is_at_most_15_minutes_unless_pauses_would_cost_more_than_2_percent(pause_s, write_s, interval_s):
    assert save_interval_s(pause_s, write_s, shortest_s=60) == pytest.approx(interval_s)


def test_every_method_is_compared():
    assert set(METHODS.names()) <= set(EXCHANGES)


@pytest.mark.slow
@pytest.mark.parametrize("method", EXCHANGES)
@pytest.mark.in_ci("diloco", "gosgd")
def test_checkpoints_change_no_number_in_simulated_time(method):
    job = f"exchange={EXCHANGES[method]}", IRREGULAR, MOMENTUM
    train("auto", *job, OPTIMIZER)
    train("off", *job, OPTIMIZER, "run.checkpoint_every=0")
    assert [len(steps) for steps in saved_steps("auto")] == [2, 2, 2]
    assert [len(steps) for steps in saved_steps("off")] == [1, 1, 1]
    assert outcome("auto") == outcome("off")


@pytest.mark.slow
@pytest.mark.nightly
def test_checkpoints_change_no_number_of_a_loop(tmp_path):
    loop_jobs.write_jobs(tmp_path)
    job = "loop.name=support.frequent_checkpoints:loop", "exchange={method: persyn, tau: 3}", loop_jobs.SIMULATED
    loop_jobs.train("auto", *job)
    loop_jobs.train("off", *job, "run.checkpoint_every=0")
    assert [len(steps) for steps in saved_steps("auto")] == [2, 2]
    assert outcome("auto") == outcome("off")


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["run.workers=3", "train.replicate=2", "train.shard=2"])
@pytest.mark.in_ci("run.workers=3")
def test_synchronous_workers_restart_from_a_step_that_all_have_saved(layout, monkeypatch, capsys):
    """Random delays put the workers at different steps between two averages."""
    job = "exchange={method: persyn, tau: 4}", "simulate=null", "run.workers=2", layout, MOMENTUM, OPTIMIZER
    train("undisturbed", *job, "run.checkpoint_every=0")
    monkeypatch.setenv("DELAYS", "1")
    monkeypatch.setenv("FAULT", "SIGKILL")
    train("killed", *job)
    assert re.search(r"all workers restart from step \d+", capsys.readouterr().err)
    assert not any("no intact checkpoints" in log.read_text() for log in Path("killed/logs").glob("*/*/*"))
    assert outcome("killed")[0] == outcome("undisturbed")[0]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("layout", ["train.replicate=2", "train.shard=2"])
def test_the_processes_of_an_asynchronous_worker_save_together(layout):
    train("run", "simulate=null", "run.workers=2", "train.stop=each", layout, OPTIMIZER)
    assert [len(steps) for steps in saved_steps("run")] == [2, 2]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("method", ["persyn", "downpour"])
def test_workers_on_two_hosts_save(method, tmp_path):
    _, *arguments = command("run", f"exchange={EXCHANGES[method]}", "simulate=null", "run.workers=2", OPTIMIZER)
    cluster = Cluster(tmp_path, 2)
    try:
        cluster.start_all(*arguments, "train.stop=each")
        assert cluster.ended() == [0, 0], cluster.errors(0) + cluster.errors(1)
    finally:
        cluster.end()
    first, second = saved_steps("run")
    assert len(first) == len(second) == 2
    assert first == second or method == "downpour"


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(("interval", "code"), [("auto", 0), (0, 1)])
def test_a_job_with_a_slow_start_begins_again_if_it_has_trained_only_briefly(interval, code, monkeypatch):
    monkeypatch.setattr("gosgd.launch.supervisor.supervisor._RESTART_FROM_SCRATCH_LIMIT_S", 0.0)
    monkeypatch.setenv("FAULT", "SIGKILL")
    assert main(command("run", "exchange={method: fully_sync}", f"run.checkpoint_every={interval}")) == code


@pytest.mark.slow
def test_a_resumed_run_remembers_that_checkpoints_are_off():
    train("run", "run.workers=1", "train.steps=2", "run.checkpoint_every=0")
    assert read_run_config("job.yaml", [], resume="run").config.run.checkpoint_every == 0
