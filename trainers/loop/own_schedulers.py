"""Finds and checkpoints the learning rate schedulers that a loop steps itself and has not put into `state`."""

import gc
import logging
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from gosgd.trainers.loop.user_state import encode, load_encoded

_log = logging.getLogger("gosgd")


def with_inner_schedulers(scheduler: LRScheduler) -> list[LRScheduler]:
    """A scheduler that delegates, as after a warm-up, may stop counting its own steps."""
    inner = [value for value in tree_leaves(vars(scheduler)) if isinstance(value, LRScheduler)]
    return [scheduler, *(nested for one in inner for nested in with_inner_schedulers(one))]


def find_schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """An optimizer does not know its schedulers, but they refer to it, directly or through their attribute dict."""
    referrers = gc.get_referrers(*optimizers)
    if attributes := [one for one in referrers if type(one) is dict and "optimizer" in one]:
        referrers += gc.get_referrers(*attributes)
    found = dict.fromkeys(one for one in referrers if issubclass(type(one), LRScheduler))
    return [one for one in found if getattr(one, "optimizer", None) in optimizers]


class OwnSchedulers:
    """Saves only the attributes that have changed, so that settings come from the resumed job and may have any type."""

    def __init__(self, schedulers: Sequence[LRScheduler] = (), optimizers: Sequence[Optimizer] = ()) -> None:
        def order(one: LRScheduler) -> tuple[int, str, str]:  # which a resume finds again, unlike the collector's
            return optimizers.index(one.optimizer), type(one).__name__, repr(encode(one.state_dict()))

        inner = [nested for one in schedulers for nested in with_inner_schedulers(one)[1:]]
        outer = sorted((one for one in schedulers if one not in inner), key=order)
        self._schedulers = {f"{type(one).__name__} {index}": one for index, one in enumerate(outer)}
        self._initial = {
            (name, key): repr(value)
            for name, one in self._schedulers.items()
            for key, value in encode(one.state_dict()).items()
        }

    def state_dict(self) -> dict[str, Any]:
        return {
            name: {
                key: value
                for key, value in encode(one.state_dict()).items()
                if repr(value) != self._initial.get((name, key))
            }
            for name, one in self._schedulers.items()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, scheduler in self._schedulers.items():
            if name in state:
                load_encoded(scheduler, encode(scheduler.state_dict()) | state[name])
            else:
                _log.warning("the checkpoint has no %s, which keeps its initial state", type(scheduler).__name__)
