"""Integer push-sum mass: all operations conserve the total."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.communication.queue.mass import TOTAL_MASS, MassLedger, initial_masses, merge_weight, split_mass

shares = st.integers(0, TOTAL_MASS)


@given(st.integers(1, 5000))
def test_initial_push_sum_masses_sum_to_total_and_differ_by_at_most_one(workers):
    parts = initial_masses(workers)
    assert len(parts) == workers
    assert sum(parts) == TOTAL_MASS
    assert max(parts) - min(parts) <= 1


@pytest.mark.parametrize("workers", [0, -1])
def test_non_positive_worker_count_is_rejected(workers):
    with pytest.raises(ValueError, match=f"got {workers} workers, expected at least 1"):
        initial_masses(workers)


@given(shares)
def test_split_conserves_push_sum_mass_and_sender_keeps_remainder(own):
    kept, sent = split_mass(own)
    assert kept + sent == own
    assert kept - sent in (0, 1)


def test_split_sends_nothing_when_push_sum_mass_is_too_small_to_halve():
    assert split_mass(1) == (1, 0)
    assert split_mass(0) == (0, 0)


@given(shares, st.integers(1, TOTAL_MASS))
def test_merge_weight_is_incoming_fraction_of_combined_push_sum_mass(own, incoming):
    weight = merge_weight(own, incoming)
    assert weight == pytest.approx(float(Fraction(incoming, own + incoming)), rel=1e-15)
    assert 0 < weight <= 1


@given(st.integers(1, TOTAL_MASS))
def test_merge_weight_is_one_when_receiver_has_no_push_sum_mass(incoming):
    assert merge_weight(0, incoming) == 1.0


def test_ledger_is_balanced_only_if_all_push_sum_mass_is_accounted_for():
    assert MassLedger({(0, 0): TOTAL_MASS - 5}, in_flight=3, lost=2, minted=0).balanced
    assert MassLedger({(0, 0): TOTAL_MASS}, in_flight=3, lost=2, minted=5).balanced
    assert not MassLedger({(0, 0): TOTAL_MASS - 5}, in_flight=3, lost=1, minted=0).balanced
