"""Peer selection with real worker processes."""

import numpy as np
import pytest
import torch
from support.remote_objects import RemoteError, until
from support.workers import Worker

from gosgd.gossip.communication.queue.mass import TOTAL_MASS


@pytest.mark.slow
def test_adaptive_gossip_keeps_message_rate_and_reaches_all_workers(team):
    job = team("gosgd", 4, {"rho": 0.2, "peers": "adaptive"})
    job.ask("start")
    for _ in range(60):  # keeps the workers within five steps of each other
        job.ask("steps", 5, 0.01, 0.001)
    stats = job.ask("stats")
    assert 0.15 < sum(one["sent"] for one in stats) / 1200 < 0.22
    assert min(one["received"] for one in stats) > 0.5 * max(one["received"] for one in stats)
    before = job.vectors()
    until(lambda: job.ask("still_steps", 0.05) and job.vectors().std(0).max() < before.std(0).max() / 10)
    job.last(job.ask("close"))


def test_a_worker_sees_that_a_peer_has_an_unread_message(team):
    job = team("gosgd", 3, {"rho": 1.0, "peers": "support.peer_choosers:last"})
    job.ask("start")
    sender, other, receiver = job.workers
    assert not other.ask("expects", 2)
    sender.ask("steps", 1, 0.0)
    other.ask("still_steps", 0.0)
    assert other.ask("expects", 2)
    receiver.ask("steps", 1, 0.0)
    sender.ask("maintain")
    assert not other.ask("expects", 2)
    assert sender.ask("stats")["sent"] == 1
    job.ask("close")


def test_message_from_worker_with_fewer_steps_is_not_counted_as_stale(team):
    job = team("gosgd", 2, {"rho": 0.0, "peers": "uniform"})
    job.ask("start")
    slow, fast = job.workers
    fast.ask("steps", 100, 0.0)
    slow.ask("change_rate", 1.0)
    slow.ask("steps", 1, 0.0)
    fast.ask("steps", 1, 0.0)
    assert fast.ask("stats")["staleness_max"] == 0
    job.ask("close")


def test_custom_peer_selector_determines_receivers(team):
    job = team("gosgd", 3, {"rho": 1.0, "peers": "support.peer_choosers:last"})
    job.ask("start")
    for _ in range(20):
        for worker in job.workers:
            worker.ask("steps", 1, 0.0)
    received = [one["received"] for one in job.ask("stats")]
    assert received[0] == 0
    assert received[2] > 20, "from both others"
    assert received[1] > 10, "from the last"
    job.ask("close")


@pytest.mark.parametrize("peers", ["uniform", "adaptive"])
@pytest.mark.slow
@pytest.mark.in_ci("uniform")
def test_message_rate_can_be_changed_during_training(team, peers):
    job = team("gosgd", 2, {"rho": 0.0, "peers": peers})
    job.ask("start")
    job.ask("steps", 50, 0.0)
    assert [one["sent"] for one in job.ask("stats")] == [0, 0]
    job.ask("change_rate", 0.5)
    for _ in range(100):
        job.ask("steps", 2, 0.0, 0.0005)
    assert min(one["sent"] for one in job.ask("stats")) > 40
    mistake = "got rho=2 with peers=adaptive, expected at most 1" if peers == "adaptive" else "rho: got -1"
    with pytest.raises(RemoteError, match=mistake):
        job.workers[0].ask("change_rate", 2.0 if peers == "adaptive" else -1.0)
    job.ask("close")


def test_message_rate_above_1_sends_one_buffer_to_multiple_peers_per_step(team):
    job = team("gosgd", 4, {"rho": 3.0, "slots": 1})
    job.ask("start")
    sender, *others = job.workers
    sender.ask("steps", 1, 0.0)
    for other in others:
        other.ask("maintain")
    assert [other.ask("stats")["received"] for other in others] == [1, 1, 1]
    assert sender.ask("mass") == TOTAL_MASS // 16
    job.last(job.ask("close"))


class Updating(Worker):
    """A worker that updates its weights with optimizers that are registered with the exchange."""

    def update(self, moved: bool, optimizers: int) -> float | None:
        """Add 1 to all parameters, and return the number of messages received so far.

        Args:
            moved: whether to give the parameters new storage first, as sharpness-aware minimization does.
            optimizers: number of optimizers to register with the exchange.
        """
        known = [torch.optim.SGD(self.model.parameters(), lr=1.0) for _ in range(optimizers)]
        for optimizer in known:
            self.exchange.overlap(optimizer)
        for parameter in self.model.parameters():
            parameter.grad = -torch.ones_like(parameter)
            if moved:
                parameter.data = parameter.data.clone()
        known[-1].step()
        return self.exchange.stats()["received"]


@pytest.mark.parametrize("moved", [False, True])
def test_pending_messages_are_merged_before_optimizer_update(team, moved):
    job = team("gosgd", 2, {"rho": 1.0}, worker=Updating)
    job.ask("start")
    sender, receiver = job.workers
    sender.ask("perturb")
    sender.ask("steps", 1, 0.0)
    sent, own = sender.ask("vector"), receiver.ask("vector")
    assert receiver.ask("update", moved, 1) == 1
    parameters = own != 0  # excludes the padding between parameters
    expected = (2 * own + sent) / 3 + 1
    np.testing.assert_allclose(receiver.ask("vector")[parameters], expected[parameters], rtol=1e-5, atol=1e-5)
    job.last(job.ask("close"))


def test_with_several_optimizers_messages_are_merged_after_the_last_step(team):
    """One optimizer may step between a forward and a backward pass that use the weights of another optimizer."""
    job = team("gosgd", 2, {"rho": 1.0}, worker=Updating)
    job.ask("start")
    sender, receiver = job.workers
    sender.ask("steps", 1, 0.0)
    assert receiver.ask("update", False, 2) == 0
    receiver.ask("steps", 1, 0.0)
    assert receiver.ask("stats")["received"] == 1
    job.last(job.ask("close"))
