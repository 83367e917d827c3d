"""`rho="auto"` in a training loop with real processes."""

import numpy as np
import pytest
from support.workers import Worker


class Listening(Worker):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.lines = []
        self.exchange.show = self.lines.append

    def heard(self):
        return self.lines

    def rho(self):
        return self.exchange.rho


def in_turns(job, rounds):
    for _ in range(rounds):
        job.ask("steps", 1, 0.05)


@pytest.mark.slow
@pytest.mark.parametrize("peers", ["exponential", "adaptive"])
@pytest.mark.in_ci("adaptive")
def test_auto_message_rate_is_logged_by_one_worker_and_conserves_push_sum_mass(team, peers):
    job = team("gosgd", 3, {"rho": "auto", "peers": peers}, worker=Listening)
    job.ask("start")
    in_turns(job, 140)
    first, *others = job.ask("heard")
    assert len(first) == 1
    assert first[0].startswith("rho auto: ")
    assert others == [[], []]
    for stats in job.ask("stats"):
        assert 0 < stats["rho"] <= (1 if peers == "adaptive" else 2)
        assert stats["rho_between_hosts"] is None
        assert stats["sent"] > 0
    assert job.audit().balanced
    assert np.isfinite(job.last(job.ask("close")).ask("vector")).all()


def test_message_rate_can_switch_between_fixed_and_auto_during_training(team):
    job = team("gosgd", 2, {"rho": "auto"}, worker=Listening)
    job.ask("start")
    job.ask("change_rate", 0.0)
    in_turns(job, 10)
    assert job.ask("rho") == [0.0, 0.0]
    assert [(stats["sent"], "rho" in stats) for stats in job.ask("stats")] == [(0, False)] * 2
    job.ask("change_rate", "auto")
    in_turns(job, 10)
    assert all(stats["sent"] > 0 and stats["rho"] > 0 for stats in job.ask("stats"))
