"""Collects the uses of a model's weights from the forward passes that the training loop runs anyway."""

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node, saved_tensors_hooks
from torch.nn.utils.parametrize import ParametrizationList
from torch.utils._pytree import tree_leaves
from torch.utils.module_tracker import ModuleTracker

from gosgd.gossip.weights.layer_graph import LayerGraph, Use, mark
from gosgd.gossip.weights.sharded_replicas import reshard

_log = logging.getLogger("gosgd")


class _Hook:
    """A module hook that does nothing in a copy of the model, such as a moving average or a pickle."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function

    def __call__(self, *arguments: Any) -> None:
        self._function(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (_ignore,)


def _ignore(*_: Any) -> None:
    pass


class ForwardWatch:
    """Hooks all modules, because a loop may call the parts of a model one by one. It keeps no graph alive.

    Args:
        layers: the weights of each linear, convolutional, attention or recurrent layer.
        bare: the other parameters that may be weights.

    Attributes:
        uses: of each weight, since `forget`. A bare parameter that is only added or looked up has an empty list.
        has_seen_pass: whether there has been any graph.
        is_complete: whether no graph has had an opaque part.
    """

    def __init__(self, model: nn.Module, layers: Mapping[nn.Module, list[Tensor]], bare: Collection[Tensor]) -> None:
        self.uses: defaultdict[Tensor, list[Use]] = defaultdict(list)
        self.has_seen_pass, self.is_complete = False, True
        self._model, self._layers = model, layers
        self._layer_weights = {weight for weights in layers.values() for weight in weights}
        self._bare = {parameter: parameter for parameter in bare}
        self._bare_attributes = {
            module: {name: one for name, one in module.named_parameters(recurse=False) if one in self._bare}
            for module in model.modules()
        }
        self._depth, self._has_news, self._has_compiled_code = 0, False, False
        self._outputs: list[Node] = []
        self._known_modules: set[nn.Module] = set()
        self._inputs: tuple[tuple[Any, ...], dict[str, Any]] | None = None
        self._tracker = ModuleTracker()

        lists = [module for module in model.modules() if isinstance(module, ParametrizationList)]
        compute_weights = {module for one in lists for module in one.modules()}
        self._handles = []
        for module in model.modules():
            if module not in compute_weights and not isinstance(module, torch.jit.ScriptModule):
                self._handles += [
                    module.register_forward_pre_hook(_Hook(self._enter), with_kwargs=True),
                    # Before FSDP2's hook, which frees the whole parameters.
                    module.register_forward_hook(_Hook(self._leave), prepend=True, always_call=True),
                ]

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def forget(self) -> None:
        """Begin a new step. Its graphs are read only if it calls a module for the first time."""
        self.uses.clear()
        self._depth, self._has_news, self._has_compiled_code = 0, False, False
        self._inputs, self._outputs = None, []

    def repeat_compiled_pass(self) -> bool:
        """Compiled code is one node in the graph, so run the last pass again eagerly. Return whether there was one."""
        if not self._has_compiled_code or self._inputs is None:
            return False
        args, kwargs = self._inputs
        self.run(lambda: self._model(*args, **kwargs))
        return True

    def run(self, forward: Callable[[], object], frozen: Collection[Tensor] = ()) -> None:
        """Watch an extra pass. It changes no buffer and no random state, and stores no activations.

        Args:
            frozen: weights that should be in its graph although they need no gradient.
        """
        self.forget()
        self._known_modules.clear()
        self.has_seen_pass, self.is_complete = False, True
        modes = {module: module.training for module in self._model.modules()}
        gpus = {parameter.device for parameter in self._model.parameters() if parameter.is_cuda}
        try:
            self._model.eval()
            for weight in frozen:
                weight.requires_grad_()
            with (
                torch.enable_grad(),
                torch.random.fork_rng(list(gpus)),
                torch.compiler.set_stance("force_eager"),
                saved_tensors_hooks(_ignore, lambda nothing: nothing),
            ):
                forward()
        except Exception as error:  # the model may need a context, such as autocast, that only the loop provides
            self.forget()
            self.has_seen_pass = False
            _log.info("the model cannot be run once more to find its hidden layers: %s", error)
        finally:
            reshard(self._model)  # FSDP2 would keep the whole parameters for a backward pass
            for weight in frozen:
                weight.requires_grad_(False)
            for module, is_training in modes.items():
                module.training = is_training

    def _enter(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if module is self._model and torch.is_grad_enabled():
            self._inputs = args, kwargs
            if torch.compiler.is_compiling():
                self._has_compiled_code = True
        if not torch.compiler.is_compiling():
            self._depth += 1

    def _leave(self, module: nn.Module, _: Any, result: Any) -> None:
        if torch.compiler.is_compiling():
            return
        self._depth -= 1
        if not self._tracker.is_bw:  # activation checkpointing repeats parts of the pass
            self._record(module, result)
        if self._depth <= 0:
            outputs, self._outputs, self._depth = self._outputs, [], 0
            if outputs and self._has_news:
                self._read(LayerGraph(outputs, self))

    def _record(self, module: nn.Module, result: Any) -> None:
        nodes = [leaf.grad_fn for leaf in tree_leaves(result) if isinstance(leaf, Tensor) and leaf.grad_fn is not None]
        if not nodes:
            return
        self._outputs += nodes
        self._has_news |= module not in self._known_modules
        self._known_modules.add(module)
        if module in self._layers:
            use = Use(self._layers[module])
            mark(nodes[0], self, use)
            self._add(use)
        for name, parameter in self._bare_attributes[module].items():
            if (current := getattr(module, name)).is_leaf:  # FSDP2 has put the whole parameter in the shard's place
                self._bare[current] = parameter

    def _read(self, graph: LayerGraph) -> None:
        for use in graph.mark_products(self._bare, self._layer_weights):
            self._add(use)
        graph.find_hidden_uses()
        self.has_seen_pass = True
        self._has_compiled_code |= graph.has_compiled_code
        self.is_complete &= not graph.is_opaque
        for parameter in graph.visible_parameters():
            if parameter in self._bare:
                self.uses.setdefault(self._bare[parameter], [])

    def _add(self, use: Use) -> None:
        for weight in use.weights:
            self.uses[weight].append(use)
