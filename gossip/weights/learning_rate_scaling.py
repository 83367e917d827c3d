"""Scales the learning rate only during `optimizer.step()`, so that schedulers and checkpoints are unaffected."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.captured_scaling import CapturedScaling
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_hooks import register_eager_post_hook, register_eager_pre_hook, run_eagerly

_log = logging.getLogger("gosgd")

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]


def find_closure(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any] | None:
    """Extract the closure, if any, from the arguments of an optimizer step hook. `args[0]` is the optimizer."""
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    return closure if callable(closure) else None


class _ScaledGroup(NamedTuple):
    group: dict[str, Any]
    original: Any
    scaled: Any
    factor: float


class _RescaledUpdate(NamedTuple):
    """A tensor that needs `ratio` times the learning rate of its parameter group."""

    tensor: Tensor
    before: Tensor
    ratio: float


class LearningRateScaling:
    """Multiplies optimizers' learning rates by `factor()` during each step. `applied` is the last factor used.

    If the tensors of a parameter group need different factors, its learning rate serves the largest share. The updates
    of the others are rescaled after the step, because many optimizers would break if their groups were split.

    Args:
        flat: if given, `factor` applies only to the tensors in this vector.
        other_factors: returns the factors of tensors outside `flat`, by `id`. All remaining ones have the factor 1.
    """

    def __init__(
        self,
        factor: Callable[[], float],
        flat: FlatParameters | None = None,
        other_factors: Callable[[], dict[int, float]] = dict,
    ) -> None:
        self._get_lr_factor = factor
        self._flat = flat
        self._flat_ids: set[int] = set()  # a cache, because the lookup is slow for sharded tensors
        self._get_other_factors = other_factors
        self._rescaled_updates: list[_RescaledUpdate] = []
        self._scaled_groups: list[_ScaledGroup] = []
        self._hooks: list[RemovableHandle] = []
        self._discovery_hook: RemovableHandle | None = None
        self._captured = CapturedScaling(flat) if flat is not None and flat.vector.is_cuda else None
        self.is_in_step = False
        self._disabled = False
        self.optimizers: WeakSet[Optimizer] = WeakSet()
        self.applied = 1.0

    @property
    def measures_updates(self) -> bool:
        """Whether any change of the weights would now be taken for part of the optimizer's update."""
        return bool(self._rescaled_updates)

    def attach(self, optimizer: Optimizer) -> None:
        """Register the hooks that scale this optimizer's learning rate."""
        if optimizer not in self.optimizers:
            self.optimizers.add(optimizer)
            self._hooks.append(register_eager_pre_hook(optimizer, self._before_step))
            self._hooks.append(register_eager_post_hook(optimizer, self.end_step))
            if self._captured is not None:
                self._hooks += self._captured.attach(optimizer)

    def prepare_replay(self, factor: float) -> None:
        """Set the factor of the next step, in case a CUDA graph replays it and thus calls no hook."""
        if self._captured is not None:
            self._captured.set_factor(factor)
            if self._captured.is_captured:
                self.applied = factor

    def search(self, parameters: Iterable[Tensor]) -> None:
        """Automatically attach to any optimizer that updates these parameters, until `end_search` is called."""
        parameter_ids = set(map(id, parameters))

        def attach_if_updates_model(optimizer: Optimizer, *_: Any) -> None:
            if self.is_in_step:  # this is an inner optimizer, and its wrapper's learning rate is already scaled
                return
            if any(id(tensor) in parameter_ids for group in optimizer.param_groups for tensor in group["params"]):
                self.attach(optimizer)

        self._discovery_hook = register_optimizer_step_pre_hook(run_eagerly(attach_if_updates_model))

    def end_search(self) -> None:
        """Remove the global optimizer hook that `search` registered."""
        if self._discovery_hook is not None:
            self._discovery_hook.remove()
            self._discovery_hook = None

    def close(self) -> None:
        """Remove all hooks and restore the original learning rates."""
        self.end_search()
        self._restore_lr()
        for hook in self._hooks:
            hook.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepArguments | None:
        self.is_in_step = True
        self._scale_lr(optimizer)
        closure = find_closure(args, kwargs)
        if closure is None or not self._scaled_groups:
            return None

        def unscaled_closure(*closure_args: Any, **closure_kwargs: Any) -> Any:
            self._restore_lr()  # the closure is the user's code, which may log or set the learning rate
            loss = closure(*closure_args, **closure_kwargs)
            self._scale_lr(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], unscaled_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": unscaled_closure}

    def end_step(self, *_: Any) -> None:
        """Complete the update. An exchange calls this too, in case its own step hook runs first."""
        self.is_in_step = False
        self._restore_lr()

    def _scale_lr(self, optimizer: Optimizer) -> None:
        self._restore_lr()  # undo any scaling left by a nested super().step() call, or by a step that raised an error
        self.applied = 1.0 if self._disabled else self._get_lr_factor()
        other_factors = {} if self._disabled else self._get_other_factors()
        if self.applied == 1.0 and not other_factors:
            return
        for group in optimizer.param_groups:
            if group.get("lr") is not None and group["params"]:  # Adafactor allows lr=None
                self._scale_group(group, other_factors)

    def _scale_group(self, group: dict[str, Any], other_factors: dict[int, float]) -> None:
        trained = [tensor for tensor in group["params"] if tensor.requires_grad or tensor.grad is not None]
        by_factor: defaultdict[float, list[Tensor]] = defaultdict(list)
        for tensor in trained or group["params"]:  # master weights may get their gradients within the step
            by_factor[self.applied if self._is_in_flat(tensor) else other_factors.get(id(tensor), 1.0)].append(tensor)
        group_factor = max(by_factor, key=lambda factor: sum(tensor.numel() for tensor in by_factor[factor]))
        del by_factor[group_factor]
        for factor, tensors in by_factor.items():
            ratio = factor / group_factor
            self._rescaled_updates += [_RescaledUpdate(tensor, tensor.detach().clone(), ratio) for tensor in tensors]
        original_lr = group["lr"]
        group["lr"] = original_lr * group_factor
        self._scaled_groups.append(_ScaledGroup(group, original_lr, group["lr"], group_factor))

    def _is_in_flat(self, tensor: Tensor) -> bool:
        if id(tensor) not in self._flat_ids and (self._flat is None or self._flat.exchanges(tensor)):
            self._flat_ids.add(id(tensor))
        return id(tensor) in self._flat_ids

    def _restore_lr(self) -> None:
        while self._rescaled_updates:
            tensor, before, ratio = self._rescaled_updates.pop()
            tensor.data.lerp_(before, 1 - ratio)
        while self._scaled_groups:
            group, original_lr, scaled_lr, factor = self._scaled_groups.pop()
            # Compare a tensor lr by identity to avoid a GPU sync, and a float by value, as torch.compile may copy it.
            if group["lr"] is scaled_lr or (not isinstance(scaled_lr, Tensor) and group["lr"] == scaled_lr):
                group["lr"] = original_lr
            else:
                # The optimizer changed lr in its step. Divide out the factor, which the new lr may still include.
                group["lr"] = group["lr"] / factor
                self._disable_scaling()

    def _disable_scaling(self) -> None:
        if not self._disabled:
            self._disabled = True
            _log.warning(
                "the optimizer sets its own learning rate during its step, so gossip cannot compensate for the timing"
                " of messages; use a scheduler instead, or set compensate=False"
            )
