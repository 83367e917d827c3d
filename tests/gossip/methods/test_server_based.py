"""Methods with central weights (EASGD, Downpour): float64 references, final state and failures."""

import json
import time
from functools import partial

import numpy as np
import pytest
from support.ports import free_port
from support.remote_objects import RemoteError, answers, ask_all, in_new_process, reaped, until
from support.remote_workers import RemoteTeam
from support.workers import Team, make_worker

from gosgd.gossip.analysis.replay import CENTER, Replay, read_traces
from gosgd.gossip.communication_matrices import Copy, Elastic, matrix

HOSTS = [False, True]
"""Whether all workers except the first run on hosts other than the parameter server's."""
DRIFT = np.random.default_rng(5)


@pytest.fixture
def team():
    teams: list[Team] = []

    def make(method: str, workers: int, **arguments) -> Team:
        kind = RemoteTeam if arguments.pop("hosts", False) else Team
        teams.append(kind(method, workers, arguments.pop("options", {}), **arguments))
        return teams[-1]

    yield make
    for one in teams:
        one.end()


def updates(workers: int, steps: int, dimension: int) -> np.ndarray:
    """Return random local updates of shape [workers, steps, dimension]."""
    return DRIFT.standard_normal((workers, steps, dimension)).astype(np.float32)


def together(job: Team, drift: np.ndarray) -> np.ndarray:
    """Run all workers' steps concurrently, and return their weights, of shape [workers, steps, dimension]."""
    for worker, its in zip(job.workers, drift, strict=True):
        worker.begin("drift", its)
    return np.stack([worker.answer() for worker in job.workers])


@pytest.mark.parametrize(
    ("workers", "tau", "order"), [(2, 1, "after_step"), (2, 1, "before_gradient"), (3, 2, "before_gradient")]
)
def test_sync_easgd_matches_mixing_matrix_reference(team, workers, tau, order):
    job = team("easgd", workers, options={"tau": tau, "alpha": 0.3, "order": order}, kind="batch_norm", spread=1.0)
    job.ask("start")
    state = np.concatenate([job.vectors()[:1], job.vectors()])
    drift = updates(workers, 7, state.shape[1])
    live = together(job, drift)
    for step in range(7):
        k = matrix([Elastic(range(1, workers + 1), 0, 0.3)], workers) if (step + 1) % tau == 0 else np.eye(workers + 1)
        v = np.concatenate([np.zeros((1, state.shape[1])), drift[:, step]])
        state = k @ (state + v) if order == "after_step" else k @ state + v
        np.testing.assert_allclose(live[:, step], state[1:], rtol=1e-5, atol=1e-5)
    for center in job.ask("central"):
        np.testing.assert_allclose(center, state[0], rtol=1e-5, atol=1e-5)
    last = job.last(job.ask("close"))
    assert last is job.workers[0]
    np.testing.assert_allclose(last.ask("vector"), state[0], rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("order", "hosts"), [("after_step", False), ("before_gradient", False), ("after_step", True)])
def test_async_easgd_matches_matrices_applied_in_request_order(team, order, hosts):
    options = {"tau": 2, "alpha": 0.4, "order": order, "mode": "async"}
    job = team("easgd", 3, options=options, hosts=hosts, kind="batch_norm", spread=1.0)
    job.ask("start")
    state = np.concatenate([job.vectors()[:1], job.vectors()])
    assert np.ptp(state, 0).max() == 0
    drift = updates(3, 6, state.shape[1])
    for turn, rank in enumerate([0, 1, 0, 2, 2, 1]):  # two steps per turn; the second one exchanges with the server
        its = drift[turn % 3, 2 * (turn // 3) : 2 * (turn // 3) + 2]
        after = job.workers[rank].ask("drift", its)
        m = rank + 1
        k = matrix([Elastic([m], 0, 0.4)], 3)
        state[m] += its[0]
        np.testing.assert_allclose(after[0], state[m], rtol=1e-5, atol=1e-5)
        if order == "after_step":
            state[m] += its[1]
            state = k @ state
        else:
            state = k @ state
            state[m] += its[1]
        np.testing.assert_allclose(after[1], state[m], rtol=1e-5, atol=1e-5)
        np.testing.assert_allclose(job.workers[0].ask("central"), state[0], rtol=1e-5, atol=1e-5)
    last = job.last(job.ask("close"))
    np.testing.assert_allclose(last.ask("vector"), state[0], rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("hosts", HOSTS)
@pytest.mark.parametrize(
    ("options", "factor"), [({}, 0.5), pytest.param({"server_lr": 0.8}, 0.8, marks=pytest.mark.nightly)]
)
def test_downpour_matches_matrices_applied_in_request_order(team, hosts, options, factor):
    job = team("downpour", 2, options={"n_fetch": 2, "n_push": 3, **options}, hosts=hosts, spread=1.0)
    job.ask("start")
    first = job.vectors()
    state = np.concatenate([first[:1], first, np.zeros_like(first)])  # rows: central weights, 2 workers, 2 accumulators
    fetch = [np.block([[matrix([Copy(m, 0)], 2), np.zeros((3, 2))], [np.zeros((2, 3)), np.eye(2)]]) for m in (1, 2)]
    drift, steps = updates(2, 9, first.shape[1]), [0, 0]
    for rank in [0, 1, 0, 0, 1, 1, 1, 0, 0, 0, 1, 1, 0]:
        update, m = drift[rank, steps[rank]], rank + 1
        steps[rank] += 1
        (after,) = job.workers[rank].ask("drift", update[None])
        state[m] += update
        state[m + 2] += update
        if steps[rank] % 3 == 0:
            state[0] += factor * state[m + 2]
            state[m + 2] = 0
        if steps[rank] % 2 == 0:
            state = fetch[rank] @ state
        np.testing.assert_allclose(after, state[m], rtol=1e-5, atol=1e-5)
    last = job.last(job.ask("close"))
    whole = state[0] + factor * (state[3] + state[4])  # leaving workers push their remaining updates
    np.testing.assert_allclose(last.ask("vector"), whole, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", HOSTS)
def test_concurrent_easgd_updates_conserve_weight_sum(team, hosts):
    """Elastic updates are atomic, and conserve the sum of the central weights and all workers' weights."""
    job = team("easgd", 3, options={"tau": 1, "alpha": 0.2, "mode": "async"}, hosts=hosts)
    job.ask("start")
    dimension = job.vectors().shape[1]
    start = job.vectors().sum(0) + job.workers[0].ask("central")
    drift = updates(3, 300, dimension) * 0.01
    together(job, drift)
    total = job.vectors().sum(0) + job.workers[0].ask("central")
    np.testing.assert_allclose(total, start + drift.astype(np.float64).sum((0, 1)), rtol=1e-4, atol=1e-3)
    assert sum(stats["moves"] for stats in job.ask("stats")) == 900
    job.last(job.ask("close"))


@pytest.mark.slow
@pytest.mark.parametrize("hosts", HOSTS)
def test_downpour_applies_every_accumulated_update_exactly_once(team, hosts):
    job = team("downpour", 3, options={"n_fetch": 1, "n_push": 1, "server_lr": 1}, hosts=hosts)
    job.ask("start")
    start = job.workers[0].ask("central")
    drift = updates(3, 200, len(start)) * 0.01
    together(job, drift)
    last = job.last(job.ask("close"))
    np.testing.assert_allclose(last.ask("vector"), start + drift.astype(np.float64).sum((0, 1)), rtol=1e-4, atol=1e-3)


KEPT = 1 - 2**-0.5
"""The share of its statistics that the server of two Downpour workers keeps in a push."""


@pytest.mark.parametrize(
    ("method", "options", "mean", "variance"),
    [
        ("easgd", {"tau": 1, "alpha": 0.25}, 0.25 * (2 + 4), 0.5 * 1 + 0.25 * (2 + 4)),
        ("easgd", {"tau": 1, "alpha": 0.25, "mode": "async"}, 0.75 * 0.5 + 1.0, 0.75 * (0.75 + 0.5) + 1.0),
        ("downpour", {"n_fetch": 1, "n_push": 1}, 4 - (2 + 2 * KEPT) * KEPT, 4 - (2 + KEPT) * KEPT),
        ("downpour", {"n_fetch": 1, "n_push": 1, "server_lr": 1}, (1.0 + 4) / 2, ((1 + 2) / 2 + 4) / 2),
    ],
    ids=["easgd", "easgd_async", "downpour", "downpour_sum"],
)
def test_batch_norm_statistics_are_averaged_not_summed(team, method, options, mean, variance):
    """The running mean starts at 0 and the variance at 1. Worker 0 sends 2 for both, and then worker 1 sends 4."""
    job = team(method, 2, options=options, kind="batch_norm")
    job.ask("start")
    still = np.zeros((1, job.vectors().shape[1]), np.float32)
    for rank, worker in enumerate(job.workers):
        worker.ask("fill_buffers", 2.0 + 2 * rank)
        worker.begin("drift", still)
        if "mode" in options or method == "downpour":
            until(worker.answered)
    for worker in job.workers:
        worker.answer()
    found = job.last(job.ask("close")).ask("buffers")
    np.testing.assert_allclose(found["1.running_mean"], [mean] * 8, rtol=1e-6)
    np.testing.assert_allclose(found["1.running_var"], [variance] * 8, rtol=1e-6)


def test_killed_worker_restarts_from_central_weights_without_blocking_peers(team):
    job = team("easgd", 3, options={"tau": 2, "mode": "async"})
    job.ask("start")
    job.ask("steps", 20, 0.1)
    job.workers[1].kill()
    others = [job.workers[0], job.workers[2]]
    for worker in others:
        assert worker.ask("steps", 10, 0.1) == 30
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    assert job.workers[1].ask("start") is True
    np.testing.assert_array_equal(job.workers[1].ask("vector"), job.workers[0].ask("central"))
    assert job.workers[1].ask("steps", 1, 0.1) == 21, "the worker continues at the step of its predecessor"
    job.ask("steps", 5, 0.1)
    assert [worker.ask("close") for worker in [job.workers[1], *others]] == [False, False, True]
    until(lambda: job.server.ask("ended"))


def test_server_waits_for_restarted_worker_before_exiting(team):
    job = team("downpour", 2)
    job.ask("start")
    job.workers[1].kill()
    time.sleep(0.1)
    assert job.workers[0].ask("close") is False
    assert not job.server.ask("ended")
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    job.workers[1].ask("start")
    assert job.workers[1].ask("close") is True
    until(lambda: job.server.ask("ended"))


@pytest.mark.parametrize("method", ["easgd", "downpour"])
def test_workers_raise_when_parameter_server_dies(team, method):
    options = {"mode": "async", "tau": 1} if method == "easgd" else {}
    job = team(method, 2, options=options | {"server_loss": "stop"})
    job.ask("start")
    job.server.kill()
    for worker in job.workers:
        with pytest.raises(RemoteError, match=r"worker \d lost the parameter server .*: the job cannot continue"):
            worker.ask("still_steps", 300.0)


@pytest.mark.slow
def test_server_is_started_automatically_without_launcher():
    with free_port() as port, reaped([]) as workers:
        for rank in (0, 1):
            place = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "localhost"}
            make = partial(make_worker, "downpour", {"n_fetch": 1, "n_push": 1, "server_lr": 1}, {"spread": 1.0})
            workers.append(in_new_process(make, rank, MASTER_PORT=str(port), **place))
        answers(workers)
        ask_all(workers, "start")
        start = workers[0].ask("central")
        ones = np.ones((5, len(start)), np.float32)
        for worker in workers:
            worker.begin("drift", ones)
        answers(workers)
        outcomes = ask_all(workers, "close")
        assert sorted(outcomes) == [False, True]
        vector = workers[outcomes.index(True)].ask("vector")
    np.testing.assert_allclose(vector, start + 10, rtol=1e-5)


def test_resume_uses_newest_checkpointed_central_weights(team):
    job = team("easgd", 2, options={"tau": 1, "mode": "async"})
    for worker, version in zip(job.workers, (3, 7), strict=True):
        worker.ask("resume", float(version), version)
    for worker in job.workers:
        worker.begin("start", 10)
    assert [worker.answer() for worker in job.workers] == [False, False]
    assert set(job.workers[0].ask("central")) == {7.0}
    assert not np.array_equal(job.vectors()[0], job.workers[0].ask("central")), "workers keep their own weights"
    assert job.ask("steps", 1, 0.0) == [11, 11]
    job.last(job.ask("close"))


RECORDED = {
    "easgd_early": ("easgd", False, {"tau": 2, "order": "before_gradient"}),
    "easgd_async": ("easgd", False, {"tau": 2, "mode": "async"}),
    "downpour": ("downpour", False, {"n_fetch": 2, "n_push": 3}),
    "easgd_hosts": ("easgd", True, {"tau": 2, "mode": "async", "order": "before_gradient"}),
    "downpour_hosts": ("downpour", True, {"n_fetch": 2, "n_push": 3}),
}
"""Test cases as (method, whether the workers are on several hosts, options)."""


@pytest.mark.parametrize("row", RECORDED)
@pytest.mark.slow
def test_final_weights_match_trace_replay(team, tmp_path, row):
    method, hosts, options = RECORDED[row]
    job = team(method, 3, options=options, hosts=hosts, kind="batch_norm", spread=1.0, trace=tmp_path)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    last = job.last(job.ask("close")).ask("vector")
    replay = Replay(read_traces(tmp_path))
    replay.run()
    assert len(replay.deviations) == 3
    assert max(one.relative for one in replay.deviations) <= 1e-5
    np.testing.assert_allclose(replay.state[CENTER], last, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize(
    ("method", "options"), [("easgd", {"tau": 2, "mode": "async"}), ("downpour", {"n_fetch": 2, "n_push": 3})]
)
def test_resumed_run_matches_trace_replay(team, tmp_path, method, options):
    job = team(method, 2, options=options, trace=tmp_path)
    job.ask("resume", 0.5, 3)
    job.ask("perturb")
    job.ask("start", 11)
    job.ask("steps", 10, 0.1)
    job.last(job.ask("close"))
    replay = Replay(read_traces(tmp_path))
    replay.run()
    assert max(one.relative for one in replay.deviations) <= 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("row", ["easgd_async", "downpour", "easgd_hosts", "downpour_hosts"])
@pytest.mark.in_ci("easgd_async", "downpour_hosts")
def test_run_with_server_and_worker_kills_matches_trace_replay(team, tmp_path, row):
    """Kill the server twice. The second time, also kill a worker, which restarts before the server does."""
    method, hosts, options = RECORDED[row]
    job = team(method, 3, options=options, hosts=hosts, trace=tmp_path)
    job.ask("start")
    for worker in job.workers:
        worker.begin("steps", 150, 0.1, 0.005)
    time.sleep(0.2)
    job.server.kill()
    job.serve()
    assert [worker.answer() for worker in job.workers] == [150] * 3
    job.workers[1].kill()
    job.server.kill()
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    job.workers[1].begin("start")
    for worker in (job.workers[0], job.workers[2]):
        worker.begin("steps", 10, 0.1)
    time.sleep(0.2)
    job.serve()
    assert [worker.answer() for worker in job.workers] == [160, True, 160]
    job.ask("steps", 10, 0.1)
    last = job.last(job.ask("close")).ask("vector")
    replay = Replay(read_traces(tmp_path))
    replay.run()
    assert max(one.relative for one in replay.deviations) <= 1e-5
    np.testing.assert_allclose(replay.state[CENTER], last, rtol=1e-5, atol=1e-5)


def test_replay_reports_update_missing_from_trace(team, tmp_path):
    """A worker that is killed after a server update but before recording it leaves a gap in the update numbers."""
    job = team("easgd", 2, options={"tau": 1, "mode": "async"}, trace=tmp_path)
    job.ask("start")
    job.workers[1].ask("steps", 3, 0.1)
    job.workers[1].kill()
    trace = tmp_path / "1-0.jsonl"
    *events, last = trace.read_bytes().splitlines(keepends=True)
    assert json.loads(last)["at"] == 3
    trace.write_bytes(b"".join(events))
    job.workers[0].ask("steps", 3, 0.1)
    with pytest.raises(ValueError, match=r"no record of update 3 .*worker was killed"):
        Replay(read_traces(tmp_path)).run()
