"""The life cycle of an update rule on a worker that starts, resumes and recovers independently of its peers."""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.rules import UpdateRule
from gosgd.gossip.rules.execution.runner import RuleRunner


class AsynchronousRule:
    """Initializes, checkpoints and restores the rule of a `gosgd` or `p2p` worker.

    Args:
        show: prints a message for the user.

    Attributes:
        on_restore: called after the rule's state has been restored from a checkpoint.
    """

    def __init__(self, rule: UpdateRule, exchange: Exchange, show: Callable[[str], None]) -> None:
        self.runner = RuleRunner(rule, exchange.flat, exchange.job, None)
        self.on_restore: Callable[[], None] = lambda: None
        self._exchange = exchange
        self._show = show
        self._saved_state: dict[str, Any] | None = None
        self._recoveries_at_init: int | None = None

    def attach(self, optimizer: Optimizer) -> None:
        """Call the rule's `gradient` in every step of the optimizer."""
        self.runner.attach(optimizer, self._change_gradient)

    def _change_gradient(self) -> None:
        if self._exchange.steps == 0 and not self._exchange.status.started:
            self._exchange.start()
        self.prepare().change_gradient(None)

    def prepare(self) -> RuleRunner:
        """Return the runner, initializing the rule's state on first use and after a divergence."""
        exchange, runner = self._exchange, self.runner
        if self._recoveries_at_init != exchange.guard.recovery.count:
            self._recoveries_at_init = exchange.guard.recovery.count
            runner.start(exchange.steps, None)
            saved_state, self._saved_state = self._saved_state, None
            if saved_state is not None and runner.can_restore(saved_state, None):
                runner.restore(saved_state)
                self.on_restore()
            elif exchange.steps and runner.overrides("init"):
                self._show(
                    f"warning: worker {exchange.me.rank} initializes the rule's state at step {exchange.steps}, because"
                    " it has taken a peer's weights, or has no saved state for this rule and number of workers"
                )
        runner.begin_step(exchange.steps)
        return runner

    def state_dict(self) -> dict[str, Any] | None:
        return self.prepare().state_dict() if self._exchange.status.started else self._saved_state

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        self._saved_state, self._recoveries_at_init = state, None
