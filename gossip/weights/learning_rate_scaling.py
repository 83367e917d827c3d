"""A factor on the learning rate that holds only during an update, so that schedulers and checkpoints never see it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.optimizer_hooks import after_step, before_step, uncompiled

_log = logging.getLogger("gosgd")

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def closure_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any] | None:
    """Return the closure among the arguments that a hook of `Optimizer.step` gets. They begin with the optimizer."""
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    return closure if callable(closure) else None


class _Scaled(NamedTuple):
    group: dict[str, Any]
    original: Any
    scaled: Any


class LearningRateScaling:
    """Multiplies the learning rates of optimizers by a factor while they update the weights.

    Args:
        factor: returns the factor for the next update.

    Attributes:
        optimizers: whose steps are scaled.
        applied: the factor of the last update.
    """

    def __init__(self, factor: Callable[[], float]) -> None:
        self._factor = factor
        self._scaled: list[_Scaled] = []
        self._hooks: list[RemovableHandle] = []
        self._search: RemovableHandle | None = None
        self._in_step = False
        self._given_up = False
        self.optimizers: WeakSet[Optimizer] = WeakSet()
        self.applied = 1.0

    def attach(self, optimizer: Optimizer) -> None:
        """Scale the steps of an optimizer from now on."""
        if optimizer not in self.optimizers:
            self.optimizers.add(optimizer)
            self._hooks.append(before_step(optimizer, self._before_step))
            self._hooks.append(after_step(optimizer, self._after_step))

    def search(self, parameters: Iterable[Tensor]) -> None:
        """Attach every optimizer of these parameters that makes a step before `end_search`."""
        known = set(map(id, parameters))

        def attach_if_known(optimizer: Optimizer, *_: Any) -> None:
            if self._in_step:  # a wrapper calls this optimizer, and passes on a learning rate that is scaled already
                return
            if any(id(tensor) in known for group in optimizer.param_groups for tensor in group["params"]):
                self.attach(optimizer)

        self._search = register_optimizer_step_pre_hook(uncompiled(attach_if_known))

    def end_search(self) -> None:
        """Remove the hook of `search`, which all optimizers of the process call."""
        if self._search is not None:
            self._search.remove()
            self._search = None

    def close(self) -> None:
        """Remove all hooks, and leave the optimizers with their own learning rates."""
        self.end_search()
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        self._in_step = True
        self._scale(optimizer)
        closure = closure_in(args, kwargs)
        if closure is None or not self._scaled:
            return None

        def unscaled_closure(*arguments: Any, **keywords: Any) -> Any:
            self._restore()  # the closure is the user's code, which may log or set the learning rate
            loss = closure(*arguments, **keywords)
            self._scale(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], unscaled_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": unscaled_closure}

    def _after_step(self, *_: Any) -> None:
        self._in_step = False
        self._restore()

    def _scale(self, optimizer: Optimizer) -> None:
        self._restore()  # this hook runs twice if a subclass calls the step of its base, and an error skips the other
        self.applied = 1.0 if self._given_up else self._factor()
        if self.applied == 1.0:
            return
        for group in optimizer.param_groups:
            original = group.get("lr")
            if original is not None:  # Adafactor may compute its own
                group["lr"] = original * self.applied
                self._scaled.append(_Scaled(group, original, group["lr"]))

    def _restore(self) -> None:
        while self._scaled:
            group, original, scaled = self._scaled.pop()
            # torch.compile may replace a number by an equal one. To compare tensors would wait for the device.
            if group["lr"] is scaled or (not isinstance(scaled, Tensor) and group["lr"] == scaled):
                group["lr"] = original
            else:
                # This is right if the optimizer has multiplied the rate. If it has assigned one, it will do so again.
                group["lr"] = group["lr"] / self.applied
                self._give_up()

    def _give_up(self) -> None:
        if not self._given_up:
            self._given_up = True
            _log.warning(
                "the optimizer sets its own learning rate during its step, so gossip cannot compensate for the timing"
                " of messages; use a scheduler instead, or set compensate=False"
            )
