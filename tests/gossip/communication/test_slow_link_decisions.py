"""Saving bandwidth on slow links: digests that avoid a transfer, and the time budget for snapshot downloads."""

import pytest
import torch

from gosgd.gossip.communication.transports.remote.snapshot_budget import SnapshotBudget
from gosgd.gossip.weights.tensor_pieces import digest


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_the_digest_changes_with_swaps_and_signs(dtype):
    weights = torch.arange(1, 65, dtype=dtype)
    variants = [weights, weights.flip(0), weights.roll(1), *(weights * (1 - 2 * torch.eye(64, dtype=dtype)))]
    assert len({digest(variant) for variant in variants}) == len(variants)
    assert digest(weights.clone()) == digest(weights)


@pytest.mark.parametrize(
    ("busy_s", "download_s", "lifetime", "is_allowed"),
    [(95, 3, 1, True), (95, 10, 1, False), (10, 40, 1, True), (10, 40, 0.25, False), (1, 120, 1, False)],
)
def test_snapshots_get_only_the_time_that_training_leaves(busy_s, download_s, lifetime, is_allowed):
    """The link carries 1 MB/s, which two peers share, and evaluations are 100 s apart."""
    budget = SnapshotBudget(now=0.0)
    for start_time in (busy_s / 2, 0.0):
        budget.record_message(busy_s * 500_000, start_time, busy_s)
    budget.plan(download_s * 1_000_000, 100.0, 50, lifetime)
    if budget.probe_bytes:
        budget.record_probe(budget.probe_bytes, budget.probe_bytes / 1e6)
    assert budget.is_exceeded != is_allowed
    assert download_s < budget.downloads_end - 100 <= 3 * download_s or not is_allowed


def test_the_latency_of_small_messages_is_not_mistaken_for_a_slow_link():
    budget = SnapshotBudget(now=0.0)
    for index in range(100):
        budget.record_message(60_000, 0.1 * index, 0.1 * (index + 1))
    budget.plan(50_000_000, 10.0, 50, lifetime=1.0)
    while budget.probe_bytes:
        budget.record_probe(budget.probe_bytes, 0.1 + budget.probe_bytes / 1e9)
    assert not budget.is_exceeded
