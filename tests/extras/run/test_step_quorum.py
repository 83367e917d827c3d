"""Tests the quorum that the remaining ranks need to continue without a missing rank."""

from types import SimpleNamespace

import pytest

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Status
from gosgd.extras.run.synchronous.step.step_group import GroupMember, StepGroup
from gosgd.gossip.communication.membership.failure_detector import Liveness


@pytest.mark.parametrize("liveness", Liveness)
def test_rank_1_goes_on_alone_only_if_rank_0_cannot_be_training(tmp_path, liveness):
    """When a network partition heals, a heartbeat may arrive just after its rank was declared unresponsive."""
    ranks = SimpleNamespace(
        board=Board(tmp_path / "board"),
        status=lambda rank: Status(0, rank, f"host-{rank}"),
        tested_liveness=lambda rank, status: liveness,
        responds=lambda rank, status: liveness is Liveness.RESPONDS,
    )
    group = StepGroup(ranks)
    group.attach(SimpleNamespace(on_minority=lambda missing: None), report=bytes)
    group.members = {0: GroupMember(0), 1: GroupMember(0)}
    assert group._has_quorum([1]) == (liveness in (Liveness.FROZEN, Liveness.ENDED))
