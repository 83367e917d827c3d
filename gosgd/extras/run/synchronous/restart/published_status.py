"""Derives from a rank's state machine what it publishes. The other ranks see it after the next `Ranks.announce`."""

from __future__ import annotations

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.restart.state_machine import StateMachine


def update_status(ranks: Ranks, machine: StateMachine, *, resets_in_step: bool = False) -> None:
    """Copy the machine's state to the status of this rank."""
    own = ranks.own
    ranks.behind_until = machine.behind_until
    own.in_exchange = machine.is_member
    own.wants = machine.applies_at
    own.met = machine.last_member_step
    if resets_in_step:  # otherwise the script's own collective operations decide whether others wait for this rank
        own.in_step = machine.is_member and not ranks.is_extra_worker
