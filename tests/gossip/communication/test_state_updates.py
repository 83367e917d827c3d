"""Status updates omit what the peer has acknowledged, and tolerate loss, duplication and reordering."""

import random

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import MailboxLayout, WorkerId
from gosgd.gossip.communication.transports.remote.remote_member import RemotePeer
from gosgd.gossip.communication.transports.remote.state_updates import StateUpdate


def test_each_applied_update_restores_the_whole_state():
    generator = random.Random(0)
    sender, receiver = WorkerId(0, 0), WorkerId(1, 0)
    at_sender, at_receiver = RemotePeer(receiver, None), RemotePeer(sender, None)
    indices = [control_block.STEP, control_block.HELD_MASS, control_block.DRIFT, control_block.PUBLISHED_STEP]
    state, sent = dict.fromkeys(indices, 0), []
    for serial in range(1, 1000):
        state[generator.choice(indices)] = generator.randrange(3)
        sent.append((StateUpdate(sender, serial, 0, False, False, at_sender.unconfirmed(state, serial)), dict(state)))
        update, expected = generator.choice(sent[-4:])
        if at_receiver.apply(update, receiver, MailboxLayout(2, 1)):
            assert at_receiver.words | {control_block.PUBLISHED_STEP: at_receiver.published_step} == expected
        if generator.random() < 0.5:
            at_sender.confirmed = at_receiver.serial
    at_sender.confirmed = serial
    assert at_sender.unconfirmed(state, serial + 1) == {}
