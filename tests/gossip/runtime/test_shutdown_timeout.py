"""The time that a leaving worker has for each of its waits."""

import time

import pytest

from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.runtime.lifecycle.shutdown_timeout import ShutdownTimeout


def test_only_the_waits_of_a_withdrawn_worker_share_the_timeout():
    withdrawn, finished = (ShutdownTimeout(600, reason) for reason in (StopReason.WITHDRAWN, StopReason.ALL_STEPS_DONE))
    time.sleep(0.02)
    assert 300 < withdrawn.next_wait_s() < 599.99
    assert finished.next_wait_s() == 600


@pytest.mark.parametrize(("timeout_s", "wait_s"), [(1.01, 1.0), (0.01, 0.01)])
def test_a_late_wait_gets_a_second_unless_the_timeout_is_shorter(timeout_s, wait_s):
    timeout = ShutdownTimeout(timeout_s, StopReason.WITHDRAWN)
    time.sleep(0.02)
    assert timeout.next_wait_s() == wait_s
