"""Workers that have finished their steps continue to exchange until all others have finished."""

import time

import numpy as np
import pytest
from support.remote_objects import until
from support.workers import Impatient

from gosgd.gossip.communication.queue.mass import TOTAL_MASS, initial_masses


@pytest.mark.slow
def test_finished_worker_keeps_gossiping_with_training_peers(team):
    job = team("gosgd", 3, {"rho": 0.5})
    job.ask("start")
    job.ask("steps", 5, 0.1)
    early, *others = job.workers
    early.begin("close")
    until(lambda: others[0].ask("lowest"))  # finished workers do not evaluate
    for worker in others:
        worker.ask("steps", 1, 0.0)
    before = [worker.ask("stats")["received"] for worker in others]
    masses = []
    for _ in range(20):
        for worker in others:
            worker.ask("steps", 5, 0.1, 0.002)
        masses.append(sum(worker.ask("mass") for worker in others))
    assert not early.answered(), "it waits for the workers that train"
    assert sum(worker.ask("stats")["received"] for worker in others) > sum(before) + 20
    assert min(masses) > TOTAL_MASS // 100, "mass comes back"
    for worker in others:
        worker.begin("close")
    outcomes = [worker.answer() for worker in job.workers]
    assert job.last(outcomes).ask("mass") == TOTAL_MASS


@pytest.mark.slow
def test_paused_worker_forwards_push_sum_mass_and_tracks_peer_weights(team):
    job = team("gosgd", 4, {"rho": 0.5})
    job.ask("start")
    paused, *others = job.workers
    before = paused.ask("vector")
    parts_of_the_way = []
    for _ in range(60):
        for worker in others:
            worker.begin("steps", 5, 0.1)
        for worker in others:
            worker.answer()
        paused.ask("answer_messages")
        paused_at, *trained = job.vectors()
        way = np.mean(trained, axis=0) - before
        parts_of_the_way.append((paused_at - before) @ way / (way @ way))
    assert job.audit().balanced
    assert paused.ask("mass") < TOTAL_MASS // 2
    assert np.mean(parts_of_the_way[-6:]) > 0.8  # a single value depends on the order of the last messages
    job.last(job.ask("close"))


def test_final_model_stays_close_to_only_worker_that_kept_training(team):
    job = team("gosgd", 2, {"rho": 0.5})
    job.ask("start")
    job.workers[0].begin("close")
    job.workers[1].ask("steps", 60, 0.1, 0.003)
    alone = job.workers[1].ask("vector")
    # The final model may equal `alone`, because two messages that cross leave both workers with the average.
    assert job.workers[1].ask("mass") < 0.9 * TOTAL_MASS, "the finished worker has kept its part in the average"
    job.workers[1].begin("close")
    last = job.last([worker.answer() for worker in job.workers])
    final = last.ask("vector")
    assert np.linalg.norm(final - alone) < 0.5 * np.linalg.norm(alone), "the model is close to the trained weights"


def test_worker_closing_without_waiting_for_peers_hands_over_its_push_sum_mass_at_once(team):
    job = team("gosgd", 2, {"rho": 0.5})
    job.ask("start")
    job.ask("steps", 5, 0.1)
    job.workers[0].begin("close", 60.0, False)
    until(lambda: job.workers[1].ask("steps", 1, 0.0) and job.workers[0].answered())
    assert job.workers[0].answer() is False
    assert job.workers[1].ask("mass") == TOTAL_MASS
    assert job.workers[1].ask("close") is True


def test_close_before_start_blocks_no_worker(team):
    job = team("gosgd", 3, {"rho": 0.5, "start_timeout_s": 1e6})
    assert job.workers.pop(0).ask("close", 60.0, False) is False
    job.ask("start")
    ledger = job.audit()
    assert (ledger.balanced, ledger.lost) == (True, initial_masses(3)[0])
    job.ask("steps", 3, 0.1)
    job.last(job.ask("close"))


@pytest.mark.parametrize("method", ["none", "gosgd", "async_diloco"])
def test_startup_does_not_wait_for_removed_worker(team, method):
    job = team(method, 2, {}, absent=[1], worker=Impatient)
    job.directory.abandon_rank(1)
    if method == "gosgd":  # nor does the only worker wait after a restart
        job.workers.pop().kill()
        job.workers.append(job.run(0))
        job.workers[0].answer()
    job.ask("start")
    job.ask("steps", 3, 0.1)
    assert job.workers[0].ask("close") is True


def test_close_times_out_waiting_for_stalled_peer(team):
    job = team("gosgd", 2, {"rho": 0.5})
    job.ask("start")
    began = time.monotonic()
    job.workers[0].ask("close", 0.5)
    assert time.monotonic() - began > 0.5
    assert job.workers[1].ask("close") is True


def test_paused_worker_sends_only_when_its_push_sum_mass_is_above_average(team):
    job = team("gosgd", 4, {"rho": 0.0, "blocks": 4, "peers": "uniform"})
    job.ask("start")
    job.ask("answer_messages")
    assert [stats["sent"] for stats in job.ask("stats")] == [0] * 4, "all have the average"
    heir, *_, leaving = job.workers
    leaving.begin("close", 60.0, False)
    until(lambda: heir.ask("maintain") or leaving.answered())
    assert leaving.answer() is False
    heir.ask("answer_messages")
    assert heir.ask("stats")["sent"] == 1


def test_paused_worker_still_forwards_excess_push_sum_mass_after_peer_failure(team):
    job = team("gosgd", 2, {"rho": 0.0, "peers": "uniform"})
    job.ask("start")
    job.workers.pop().kill()
    job.workers.append(job.run(1))
    paused, other = job.workers
    other.answer()
    other.begin("start")
    until(lambda: paused.ask("steps", 1, 0.0) and other.answered())
    other.answer()
    other.ask("change_rate", 1.0)
    other.ask("steps", 1, 0.0)
    before = paused.ask("stats")["sent"]
    paused.ask("answer_messages")
    assert paused.ask("stats")["sent"] == before + 1


def test_paused_worker_sends_nothing_while_message_between_other_peers_is_in_flight(team):
    job = team("gosgd", 4, {"rho": 0.0, "peers": "ring"})
    job.ask("start")
    sender, _, *paused = job.workers
    sender.ask("change_rate", 1.0)
    sender.ask("steps", 1, 0.0)  # sends half of its mass to the second worker, which does not read it
    assert sender.ask("stats")["sent"] == 1
    for worker in paused:
        worker.ask("answer_messages")
        assert worker.ask("stats")["sent"] == 0
