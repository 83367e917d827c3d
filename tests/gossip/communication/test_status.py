"""Worker state transitions, and the status that peers read."""

import itertools

import pytest

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.status import IllegalTransitionError, ModelIdentity, OwnStatus, WorkerStatus

MODEL = ModelIdentity(dimension=10, fingerprint=77)
ENTER = {
    State.STARTING: lambda status: status.become_starting(MODEL),
    State.JOINING: OwnStatus.become_joining,
    State.ACTIVE: OwnStatus.become_active,
    State.LEAVING: OwnStatus.become_leaving,
    State.GONE: OwnStatus.become_gone,
}
LEGAL = {
    "ABSENT STARTING",
    "STARTING JOINING",
    "STARTING ACTIVE",
    "STARTING GONE",
    "JOINING LEAVING",
    "JOINING GONE",
    "ACTIVE LEAVING",
    "ACTIVE GONE",
    "LEAVING GONE",
}


def words_in(state):
    words = [0] * control_block.HEADER_SIZE
    words[control_block.STATE] = state
    return words


@pytest.mark.parametrize(("before", "after"), [*itertools.product(State, ENTER)], ids=lambda state: state.name)
def test_only_legal_transitions_change_the_state(before, after):
    words = words_in(before)
    if before == after or f"{before.name} {after.name}" in LEGAL:
        ENTER[after](OwnStatus(words))
        assert WorkerStatus(words).state == after
    else:
        with pytest.raises(IllegalTransitionError):
            ENTER[after](OwnStatus(words))
        assert words == words_in(before)


def test_joining_worker_becomes_active_only_after_receiving_all_weight_chunks():
    status = OwnStatus(words_in(State.JOINING), blocks=3)
    for block in (2, 0, 2):
        status.receive_block(block)
    assert [status.is_missing_block(block) for block in range(3)] == [False, True, False]
    with pytest.raises(IllegalTransitionError, match=r"without weights; blocks \[1\]"):
        status.become_active()
    assert status.state == State.JOINING
    status.receive_block(1)
    assert status.state == State.ACTIVE


def test_joining_worker_can_be_forced_active_without_receiving_peer_weights():
    status = OwnStatus(words_in(State.JOINING), blocks=2)
    status.activate_with_local_weights()
    assert status.state == State.ACTIVE
    assert not status.is_missing_block(0)


def test_model_description_is_none_until_worker_starts():
    words = words_in(State.ABSENT)
    assert WorkerStatus(words).model is None
    OwnStatus(words).become_starting(MODEL)
    assert WorkerStatus(words).model == MODEL
