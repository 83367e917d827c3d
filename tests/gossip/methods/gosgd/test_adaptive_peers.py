"""Adaptive peer selection: the expected gain of a message, and the resulting message rate."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.methods.gosgd.adaptive_peers import AdaptiveRule, PeerState

POSITIVE = st.floats(0, 1e6)


@given(st.integers(1, 2**61), st.integers(0, 2**61), POSITIVE, POSITIVE)
def test_predicted_benefit_of_message_equals_drop_in_receivers_estimated_weight_drift(shares, mass, theirs, mine):
    sender, receiver = AdaptiveRule(0.1, random.Random(0)), AdaptiveRule(0.1, random.Random(0))
    sender.drift, receiver.drift = mine, theirs
    (gain,) = sender.gains(shares, [PeerState(mass, theirs)])
    receiver.merged(shares / (mass + shares), mine)
    assert theirs - receiver.drift == pytest.approx(gain, rel=1e-9, abs=1e-6 * (theirs + mine))


def test_peer_with_largest_weight_drift_is_preferred_at_equal_push_sum_mass():
    gains = AdaptiveRule(0.1, random.Random(0)).gains(1, [PeerState(2, 3.0), PeerState(2, 9.0), PeerState(2, 0.0)])
    assert max(range(3), key=gains.__getitem__) == 1


def test_peer_with_least_push_sum_mass_is_preferred_at_equal_weight_drift():
    gains = AdaptiveRule(0.1, random.Random(0)).gains(5, [PeerState(50, 3.0), PeerState(5, 3.0), PeerState(500, 3.0)])
    assert max(range(3), key=gains.__getitem__) == 1


@pytest.mark.parametrize("rho", [0.01, 0.1, 0.4, 1.0])
def test_mean_messages_per_step_equals_configured_rate(rho):
    """The adaptive rule may delay a message until the gain is larger, but must keep the average rate."""
    generator = random.Random(1)
    adaptive, steps, sent = AdaptiveRule(rho, generator), round(2000 / rho), 0
    for _ in range(steps):
        gain = generator.expovariate(1.0)
        if adaptive.step() and adaptive.should_send(gain):
            adaptive.sent(gain)
            sent += 1
    assert sent / steps == pytest.approx(rho, rel=0.05)


def test_missed_sends_do_not_cause_a_later_burst():
    adaptive = AdaptiveRule(0.5, random.Random(0))
    for _ in range(1000):
        adaptive.step()
    burst = 0
    while adaptive.step() and adaptive.should_send(0.0):
        adaptive.sent(0.0)
        burst += 1
    assert burst <= 4
