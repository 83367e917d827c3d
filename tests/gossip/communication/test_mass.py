"""Integer push-sum mass: all operations conserve the total."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.communication.queue.mass import TOTAL_MASS, MassLedger, initial_masses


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


def test_ledger_is_balanced_only_if_all_push_sum_mass_is_accounted_for():
    assert MassLedger({(0, 0): TOTAL_MASS - 5}, in_flight=3, lost=2, minted=0).balanced
    assert MassLedger({(0, 0): TOTAL_MASS}, in_flight=3, lost=2, minted=5).balanced
    assert not MassLedger({(0, 0): TOTAL_MASS - 5}, in_flight=3, lost=1, minted=0).balanced
