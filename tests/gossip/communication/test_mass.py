"""Shares: all operations conserve their sum."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.communication.queue.mass import TOTAL, Ledger, merge_weight, share_out, split

shares = st.integers(0, TOTAL)


@given(st.integers(1, 5000))
def test_shares_add_up_to_the_whole_and_differ_by_one_at_most(workers):
    parts = share_out(workers)
    assert len(parts) == workers
    assert sum(parts) == TOTAL
    assert max(parts) - min(parts) <= 1


@pytest.mark.parametrize("workers", [0, -1])
def test_no_workers_is_refused(workers):
    with pytest.raises(ValueError, match=f"got {workers} workers, expected at least 1"):
        share_out(workers)


@given(shares)
def test_halving_conserves_and_leaves_the_odd_share_with_the_sender(own):
    kept, sent = split(own)
    assert kept + sent == own
    assert kept - sent in (0, 1)


def test_who_has_one_share_sends_nothing():
    assert split(1) == (1, 0)
    assert split(0) == (0, 0)


@given(shares, st.integers(1, TOTAL))
def test_the_merge_weight_is_the_messages_part_of_both(own, incoming):
    weight = merge_weight(own, incoming)
    assert weight == pytest.approx(float(Fraction(incoming, own + incoming)), rel=1e-15)
    assert 0 < weight <= 1


@given(st.integers(1, TOTAL))
def test_a_receiver_without_mass_takes_the_message_as_it_is(incoming):
    assert merge_weight(0, incoming) == 1.0


def test_a_ledger_is_balanced_when_every_share_is_somewhere():
    assert Ledger({(0, 0): TOTAL - 5}, in_flight=3, lost=2, minted=0).balanced
    assert Ledger({(0, 0): TOTAL}, in_flight=3, lost=2, minted=5).balanced
    assert not Ledger({(0, 0): TOTAL - 5}, in_flight=3, lost=1, minted=0).balanced
