"""Keeps the weights that a script loads during training, or stops the job if the method would not keep them."""

from collections.abc import Callable

from gosgd.gossip.methods.collaborators.hooks import TrainingHooks
from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.weights.loaded_weights import LoadWatch


class LoadHandler:
    """Passes loads to the method. One whose state or messages hold older weights sets the first attributes.

    Attributes:
        adopt: adapts that state to `LoadWatch.loads`, and returns the tensors for which this was possible. Its second
            argument says whether training is over.
        are_kept: whether weights that all workers load during training stay loaded.
        keeps_overwrites: whether weights that all workers overwrite in place stay too, or None if that is not known.
        has_outer_optimizer: whether the method moves the weights by another multiple of the mean update than 1.
        watch: notices loads, from `begin` on.
    """

    def __init__(self, exchange: Participant, hooks: TrainingHooks) -> None:
        self._exchange, self._hooks = exchange, hooks
        self.adopt: Callable[[dict[int, bool], bool], list[int]] | None = None
        self.keeps_overwrites: bool | None = False
        self.are_kept, self.has_outer_optimizer = True, False
        self.watch: LoadWatch | None = None

    def begin(self) -> None:
        """Take the current weights for the ones that the method knows."""
        exchange = self._exchange
        self.close()
        if exchange.watches_loads and self.adopt is not None:
            remembers_start = not exchange.traits.pushes or self.has_outer_optimizer  # no message is that old
            self.watch = LoadWatch(exchange.flat, exchange.job.rank, watches_first_step=remembers_start)

    def settle(self, ends_step: bool = True, is_last: bool = False) -> None:
        """Handle the loads since the last call."""
        if (watch := self.watch) is None or self.adopt is None:
            return
        exchange = self._exchange
        loads = watch.take(is_last)
        adopted = [] if exchange.tracer.on else self.adopt(loads, is_last)  # a replay knows only updates
        unkept = [index for index in loads.keys() - adopted if loads[index]]
        # Collective workers have a step in common, so they know at once if one of them has not loaded.
        rejects_loads = exchange.tracer.on or not self.are_kept or exchange.traits.collective
        if rejects_loads and watch.find_single_load(unkept, ends_step):
            self.reject(f"weights were loaded around step {exchange.steps}")
        elif unkept and (is_last or not ends_step or not rejects_loads):
            watch.warn(f"weights were loaded at step {exchange.steps}")
        if ends_step and (jumped := watch.end_step(is_last, self._hooks.take_missed_update())):
            self._report_jumps(jumped, is_last)

    def settle_if_new(self) -> None:
        if self.watch is not None and self.watch.has_new_loads:
            self.settle(ends_step=False)

    def _report_jumps(self, indices: list[int], is_last: bool) -> None:
        """A parameter that no optimizer trains, such as an EMA, can only change outside the optimizer."""
        optimizers, tensors = self._exchange.added.tensors.optimizers, self._exchange.flat.tensors
        trained = {id(one) for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
        names = [tensors[index].name for index in indices if not trained or id(tensors[index].whole) in trained]
        if not names or self.keeps_overwrites:
            return
        event = f"{names[0]!r} was changed abruptly outside the optimizer"
        # Without an optimizer, the change may be the training itself. In `close`, an error would cost the whole model.
        if self.keeps_overwrites is None or not trained or (is_last and not self.has_outer_optimizer):
            self.warn(event)
            return
        self._exchange.job.checks.fail(
            "loaded_weights",
            f"{event}, but the exchange takes that for a local update, and would undo or amplify it; call"
            " load_state_dict on all workers at the same step instead, or set weights before or after the training",
        )

    def warn(self, event: str) -> None:
        if self.watch is not None:
            self.watch.warn(event)

    def reject(self, event: str) -> None:
        exchange = self._exchange
        cause = "with exchange.trace, the exchange" if exchange.tracer.on else f"the method {exchange.traits.method}"
        fix = "before the first step or after the end of training, or use gosgd or a synchronous method without a trace"
        if self.are_kept and not exchange.tracer.on:
            event, fix = f"{event} on only some workers", "on all workers at the same step"
        exchange.job.checks.fail(
            "loaded_weights",
            f"{event}, but {cause} takes that for a local update, and would undo or amplify it; load weights {fix}",
        )

    def close(self) -> None:
        if self.watch is not None:
            self.watch.close()
        self.watch = None
