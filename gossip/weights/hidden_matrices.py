"""Selects the weights of a model's hidden layers by their role, for Muon and for orthogonal updates.

The selection begins with what the modules declare, and each weight is decided by the first training step that uses it.
"""

import math
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.gossip.weights import declared_layers
from gosgd.gossip.weights.declared_layers import CONVOLUTIONS, EMBEDDINGS, SEQUENCE_LAYERS, is_layer, own_parameters
from gosgd.gossip.weights.forward_watch import ForwardWatch
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import without_compile_wrappers
from gosgd.utils.stored_selection import selects_by_order

__all__ = ["HiddenMatrices", "observe_eagerly"]

_PATIENCE = 20
"""The hooks wait this many steps for a layer's first use. Many models have a layer that never runs."""
_watching: WeakSet[HiddenMatrices] = WeakSet()


def observe_eagerly(model: nn.Module, forward: Callable[[], object], is_compiled: bool) -> None:
    """Before the first step, decide the weights that the graph of a training step would not show.

    These are the frozen ones, and all weights of a compiled model, which is then compiled without the hooks.
    """
    for selection in [one for one in _watching if one.model is _unwrap(model)]:
        selection.observe(forward, is_compiled)


class HiddenMatrices:
    """The weights of one model that are hidden matrices, stacks of them, or convolution kernels.

    Args:
        include, exclude: parameters that override the selection. `exclude` wins.
        prefix: of the two options that name them, for messages. None if processes may select differently.

    Attributes:
        selected: the weights, including frozen ones.
        kernels: the weights that are convolution kernels. Any other one with three dimensions is a stack of matrices.
        included: the weights that `include` names.
        undecided: the weights for which `update` may still change `selected` and `kernels`.
        revision: counts the times that it has decided some.
    """

    def __init__(self, model: nn.Module, include: set[Tensor], exclude: set[Tensor], prefix: str | None) -> None:
        self.model = model = _unwrap(model)
        self._prefix = prefix
        self.names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._layers = {module: _matrices(own_parameters(module)) for module in model.modules() if is_layer(module)}
        self.kernels = _weights_of(model, CONVOLUTIONS)
        self.included = set(_matrices(include.intersection(self.names) - exclude))
        self._output_layer = declared_layers.output_layer(model)
        self._watch: ForwardWatch | None = None
        self._trained: set[Tensor] = set()  # the undecided weights that are worth watching
        self._awaited: set[Tensor] = set()  # those of them that the hooks are there for
        self._steps_left = math.inf
        self._observed: dict[Tensor, bool] = {}
        self.undecided: set[Tensor] = set()
        self.revision = 0
        if selects_by_order():
            self.selected = set(declared_layers.hidden_weights(model, include_frozen=True).values()) - exclude
        else:
            never = _weights_of(model, EMBEDDINGS) | declared_layers.output_embeddings(model) | exclude
            candidates = set(_matrices(self.names)) - never
            of_layers = {weight for weights in self._layers.values() for weight in weights}
            self._bare = candidates - of_layers
            stacks = {weight for weight in self._bare if weight.ndim == 3 and min(weight.shape) > 1}
            self._declared = (candidates & of_layers) | stacks
            self.undecided = candidates - self.included - _weights_of(model, SEQUENCE_LAYERS, recurse=True)
            self.selected = self._declared - (self._output_layer & self.undecided)
        self.selected |= self.included

    @classmethod
    def of_models(
        cls, models: Sequence[nn.Module], include: Sequence[str] = (), exclude: Sequence[str] = (), prefix: str = ""
    ) -> list[HiddenMatrices]:
        """Return a selection for each model, because each has its own heads.

        Args:
            include, exclude: glob patterns of parameters or modules, in any of the models.

        Raises:
            UserError: a pattern matches nothing.
        """
        included = _match_parameters(models, include, f"{prefix}include")
        excluded = _match_parameters(models, exclude, f"{prefix}exclude")
        return [cls(model, included, excluded, prefix) for model in models]

    def matrix_shape(self, weight: Tensor) -> tuple[int, int]:
        """Return the rows and columns of a weight's matrices. A kernel has one row for each of its first channels."""
        return (
            (len(weight), weight.shape[1:].numel()) if weight in self.kernels else (weight.shape[-2], weight.shape[-1])
        )

    def may_select(self, weight: Tensor) -> bool:
        """Return whether a weight is selected, or belongs to no layer and so can only be selected by `update`."""
        return weight in self.selected or (weight in self.undecided and weight in self._bare)

    def watch(self, trained: Collection[Tensor]) -> None:
        """Watch the forward passes until the roles of the `trained` tensors are known."""
        self._trained = self.undecided.intersection(trained)
        _watching.add(self)
        self._await({weight for weight in self._trained if weight.requires_grad}, _PATIENCE)

    def close(self) -> None:
        """Stop watching for good."""
        self._trained = set()
        _watching.discard(self)
        self._remove_hooks()

    def keep(self, weights: Iterable[Tensor], selected: Collection[Tensor]) -> None:
        """Decide those of `weights` that are still undecided, as a checkpoint has stored them."""
        for weight in self.undecided.intersection(weights):
            self._decide(weight, weight in selected)
        self._remove_hooks_if_done()

    def observe(self, forward: Callable[[], object], is_compiled: bool) -> None:
        """See `observe_eagerly`."""
        frozen = [weight for weight in self.undecided if not weight.requires_grad]
        if not frozen and not (is_compiled and self._watch is not None):
            return
        watch = self._watch = self._watch or ForwardWatch(self.model, self._layers, self._bare)
        watch.run(forward, frozen)
        if is_compiled:
            self._finish_with(watch)
        else:
            self._read_uses(watch)
            self._remove_hooks_if_done()

    def update(self) -> None:
        """Decide the weights that have been used since the last call. Call this once in each step.

        A weight whose first gradient comes while there are no hooks is decided in the next step that uses it.

        Raises:
            UserError: the processes that average their gradients could decide differently.
        """
        if (watch := self._watch) is None:
            self._await({weight for weight in self._trained if weight.grad is not None}, math.inf)
            return
        if watch.repeat_compiled_pass():
            self._finish_with(watch)
            return
        self._read_uses(watch)
        for weight in [one for one in self._awaited if one.grad is not None] if watch.has_seen_pass else ():
            if (is_hidden := self._infer_unseen(weight, watch)) is None:
                self._check_not_from_peer(weight)
            self._decide(weight, bool(is_hidden))
        self._steps_left -= 1
        self._remove_hooks_if_done()

    def _await(self, weights: set[Tensor], steps: float) -> None:
        if weights:
            self._awaited, self._steps_left = weights, steps
            self._watch = ForwardWatch(self.model, self._layers, self._bare)

    def _finish_with(self, watch: ForwardWatch) -> None:
        """An extra pass is in evaluation mode, so it skips auxiliary heads."""
        self._read_uses(watch)
        for weight in list(self._awaited):
            is_hidden = self._infer_unseen(weight, watch) if watch.has_seen_pass else self._is_declared_hidden(weight)
            self._decide(weight, bool(is_hidden))
        self._remove_hooks()

    def _read_uses(self, watch: ForwardWatch) -> None:
        for weight in self.undecided.intersection(watch.uses):
            uses = watch.uses[weight]
            if any(use.is_convolution for use in uses):
                self.kernels.add(weight)
            self._decide(weight, bool(uses) and all(use.is_hidden for use in uses))
            if uses:
                self._observed[weight] = weight in self.selected
        watch.forget()

    def _decide(self, weight: Tensor, is_hidden: bool) -> None:
        for weights in self.undecided, self._trained, self._awaited:
            weights.discard(weight)
        self._select(weight, is_hidden)

    def _select(self, weight: Tensor, is_hidden: bool) -> None:
        (self.selected.add if is_hidden else self.selected.discard)(weight)
        self.revision += 1

    def _is_declared_hidden(self, weight: Tensor) -> bool:
        """The order of the modules matters only as long as no head has been seen."""
        has_seen_head = not all(self._observed.values())
        return weight in self._declared and (has_seen_head or weight not in self._output_layer)

    def _infer_unseen(self, weight: Tensor, watch: ForwardWatch) -> bool | None:
        """Return whether a weight that no graph has shown is hidden, or None if nothing says so."""
        pattern = _unnumbered(self.names[weight])
        # Such as the other experts in a `ModuleList`, to which this process has routed tokens.
        alike = {role for other, role in self._observed.items() if _unnumbered(self.names[other]) == pattern}
        if len(alike) == 1:
            return alike.pop()
        return None if watch.is_complete else self._is_declared_hidden(weight)

    def _check_not_from_peer(self, weight: Tensor) -> None:
        """In a single process, the gradient comes from outside the modules, as from a loss that applies the head."""
        may_be_from_peer = self._prefix is not None and dist.is_initialized() and dist.get_world_size() > 1
        if may_be_from_peer and (weight not in self._output_layer or not all(self._observed.values())):
            raise UserError(
                f"got a gradient for {self.names[weight]}, which no forward pass of this process has used, expected all"
                " processes to see whether it is a hidden matrix, because their weights would otherwise drift apart;"
                f" list it in `{self._prefix}include` if it is one, and else in `{self._prefix}exclude`"
            )

    def _remove_hooks_if_done(self) -> None:
        if not self._awaited or self._steps_left <= 0:
            self._remove_hooks()

    def _remove_hooks(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch, self._awaited = None, set()
            for weight in self.undecided:
                self._select(weight, self._is_declared_hidden(weight))


def _unwrap(model: nn.Module) -> nn.Module:
    while isinstance(model, DistributedDataParallel) or hasattr(model, "_orig_mod"):
        model = next(model.children())
    return model


def _matrices(parameters: Iterable[Tensor]) -> list[Tensor]:
    """Leave out vectors, also those that have the shape of a matrix, such as the lengths of weight normalization."""
    return [one for one in parameters if one.is_floating_point() and sum(size > 1 for size in one.shape) >= 2]


def _weights_of(model: nn.Module, classes: tuple[type[nn.Module], ...], recurse: bool = False) -> set[Tensor]:
    modules = [module for module in model.modules() if isinstance(module, classes)]
    return {weight for module in modules for weight in (module.parameters() if recurse else own_parameters(module))}


def _unnumbered(name: str) -> str:
    return re.sub(r"\b\d+\b", "", name)


def _match_parameters(models: Sequence[nn.Module], patterns: Sequence[str], option: str) -> set[Tensor]:
    """Return the parameters that match a pattern, directly or through a parent module, with or without wrappers."""
    named = [pair for model in models for pair in model.named_parameters(remove_duplicate=False)]
    named += [
        (without_compile_wrappers(name), parameter)
        for model in models
        for name, parameter in _unwrap(model).named_parameters(remove_duplicate=False)
    ]
    matched: set[Tensor] = set()
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        found = [one for name, one in named if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")]
        if not found:
            examples = ", ".join(repr(name) for name, _ in named[-3:])
            raise UserError(
                f"got {pattern!r} in `{option}`, which matches no parameter, expected the name of a parameter or"
                f" module, such as {examples}; * stands for any characters"
            )
        matched.update(found)
    return matched
