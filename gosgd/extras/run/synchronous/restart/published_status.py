"""Derives a rank's published status from its state machine. Peers see it after the next `Ranks.announce`."""

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.restart.state_machine import StateMachine


def update_status(ranks: Ranks, machine: StateMachine, *, resets_in_step: bool = False) -> None:
    own = ranks.own
    ranks.behind_until = machine.behind_until
    own.in_exchange = machine.is_member
    own.wants = machine.applies_at
    own.met = machine.last_member_step
    if resets_in_step:  # otherwise the script's collectives determine whether peers wait for this rank
        own.in_step = machine.is_member and not ranks.is_extra_worker
