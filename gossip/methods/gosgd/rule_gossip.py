"""Runs the hooks of a custom `UpdateRule` during gossip, and saves and restores the rule's state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import Event, Tensor
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.message import MessageId
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE
from gosgd.gossip.rules.execution.runner import RuleRunner
from gosgd.utils.errors import UserError


class RuleGossip(VectorGossip):
    """Gossip with a user-defined `UpdateRule`, which can change gradients and merges, but not push-sum weights."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.rule_runner: RuleRunner | None = None
        if (rule := self.options.update_rule()) is not None:
            self.rule_runner = RuleRunner(rule, self.flat, self.job, None, lambda line: self._show(line))
        self._saved_rule_state: dict[str, Any] | None = None
        self._recoveries_at_init: int | None = None

    def overlap(self, optimizer: Optimizer) -> None:
        """Register an optimizer, and attach the update rule's gradient hook to it."""
        super().overlap(optimizer)
        if self.rule_runner is not None:
            self.rule_runner.attach(optimizer, self._change_gradient)

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        if self.rule_runner is not None:
            raise UserError(NO_TRACE_MESSAGE)
        super().record(folder, updates, job_step)

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job, then initialize the update rule from the initial weights; see `PeerExchange.start`."""
        received_weights = super().start(steps, interrupted)
        if self.rule_runner is not None:
            self._prepare_rule()
        return received_weights

    def _prepare_rule(self) -> RuleRunner:
        """Return the runner of the user's `UpdateRule`, initializing its state on first use and after a divergence."""
        runner = self.rule_runner
        assert runner is not None
        if self._recoveries_at_init != self.recoveries:
            self._recoveries_at_init = self.recoveries
            runner.start(self.steps, None)
            saved_state, self._saved_rule_state = self._saved_rule_state, None
            if saved_state is not None and runner.can_restore(saved_state, None):
                runner.restore(saved_state)
            elif self.steps and runner.overrides("init"):
                self._show(
                    f"warning: worker {self.me.rank} initializes the rule's state at step {self.steps}, because it has"
                    " taken a peer's weights, or has no saved state for this rule and number of workers"
                )
        runner.begin_step(self.steps)
        return runner

    def _change_gradient(self) -> None:
        if self.steps == 0 and not self.status.started:
            self.start()
        self._prepare_rule().change_gradient(None)

    def count_step(self) -> None:
        if self.rule_runner is not None:
            self.rule_runner.end_step(self.steps)
        super().count_step()

    def _merge_weights(self, slot: Tensor, weight: float, staleness: int, message_id: MessageId) -> Event | None:
        if self.rule_runner is None or not self.rule_runner.overrides("merge") or not self._is_regular_push(message_id):
            return super()._merge_weights(slot, weight, staleness, message_id)
        load_message = partial(self._copier.merge, slot, weight, self.steps, overwrite=True)
        return self._prepare_rule().merge(load_message, message_id.sender.rank, staleness, weight)

    def _is_regular_push(self, message_id: MessageId) -> bool:
        """Return whether a message is ordinary gossip, not sent for a join or exit, or returned undelivered."""
        sender = message_id.sender
        neither_is_leaving = self.status.state == State.ACTIVE and self.view.status(sender).state < State.LEAVING
        return neither_is_leaving and sender != self.me

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        if self.rule_runner is not None:
            state["rule"] = self._prepare_rule().state_dict() if self.status.started else self._saved_rule_state
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        if self.rule_runner is not None:
            self._saved_rule_state, self._recoveries_at_init = state.get("rule"), None

    def release(self, last: bool) -> None:
        if self.rule_runner is not None:
            self.rule_runner.close()
        super().release(last)
