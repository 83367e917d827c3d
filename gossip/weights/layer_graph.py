"""Reads from an autograd graph where each weight is applied, and whether that is a hidden layer or an output head.

A layer is hidden if its result goes on into another layer, a normalization, a rectifier such as ReLU or GELU, or a
residual sum. The result of a head only passes through such operations as a softmax, pooling or a loss.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node

_PRODUCTS = re.compile(r"(?P<plain>Mm|Bmm|GroupedMm)Backward\d|(?P<biased>Addmm|Baddbmm)Backward\d|Convolution\w*")
_MAKES_FEATURES = re.compile(
    r"(\w*(Layer|Batch|Group|Rms)Norm\w*|Rsqrt|Relu|LeakyRelu|Gelu|Silu|Mish|Hardswish)Backward\d"
)
_MAKES_ACTIVATIONS = re.compile(r"(Add|Sub|Embedding\w*)Backward\d")
_VIEWS = re.compile(r"(View|UnsafeView|Squeeze)Backward\d")


@dataclass
class Use:
    """One application of a layer's weights, or of a bare parameter."""

    weights: Collection[Tensor]
    is_hidden: bool = False
    is_convolution: bool = False


def mark(node: Node, key: object, use: Use) -> None:
    """Note in the graph that `node` has computed the result of a layer."""
    # An in-place operation on a view continues from the view's base, and leaves the view's own node behind.
    while _VIEWS.fullmatch(node.name()) and (base := node.next_functions[0][0]) is not None:
        node = base
    _metadata(node).setdefault(key, []).append(use)


class LayerGraph:
    """The autograd graph that leads to `outputs`, with the uses that `mark` has noted under `key`."""

    def __init__(self, outputs: Iterable[Node], key: object) -> None:
        self._key = key
        self._inputs: dict[Node, list[Node]] = {}  # in topological order
        self._consumers: defaultdict[Node, list[Node]] = defaultdict(list)
        self._sources: dict[Node, set[Tensor]] = {}  # of each node that only transforms parameters
        stack = [(node, False) for node in outputs]
        seen: set[Node] = set()
        while stack:
            node, has_inputs = stack.pop()
            inputs = [one for one, _ in node.next_functions if one is not None]
            if has_inputs:
                self._inputs[node] = inputs
                for one in inputs:
                    self._consumers[one].append(node)
            elif node not in seen:
                seen.add(node)
                stack += [(node, True), *((one, False) for one in inputs)]

    @property
    def is_opaque(self) -> bool:
        """Whether a part of the computation is out of sight, as in a custom kernel or with reentrant checkpointing."""
        return any(map(_is_opaque, self._inputs))

    @property
    def has_compiled_code(self) -> bool:
        return any(node.name() == "CompiledFunctionBackward" for node in self._inputs)

    def mark_products(self, bare: Mapping[Tensor, Tensor], of_layers: Collection[Tensor]) -> list[Use]:
        """Mark and return the matrix products and convolutions that apply a weight without a call of a layer.

        Args:
            bare: the parameters that belong to no layer, by the tensor that stands for each in the forward pass.
            of_layers: the weights of layers. What they are multiplied with is an input, even if it is learned.
        """
        sources = self._sources
        uses = []
        for node, inputs in self._inputs.items():
            if not inputs and (leaf := getattr(node, "variable", None)) is not None:
                sources[node] = {leaf} if leaf in bare or leaf in of_layers else set()
            elif self._uses(node):
                continue
            elif product := _PRODUCTS.fullmatch(node.name()):
                edges = node.next_functions
                factors = [sources.get(one) for one, _ in (edges[1:] if product["biased"] else edges[:2]) if one]
                weights = [one for one in factors if one]
                if weights := [one for one in weights if not one.isdisjoint(of_layers)] or weights:
                    applied = [bare.get(leaf, leaf) for leaf in weights[-1]]
                    uses.append(Use(applied, is_convolution=not product.lastgroup))
                    mark(node, self._key, uses[-1])
            elif all(one in sources for one in inputs) and not _MAKES_ACTIVATIONS.fullmatch(node.name()):
                sources[node] = set().union(*(sources[one] for one in inputs))
        return uses

    def visible_parameters(self) -> set[Tensor]:
        """Return the parameters for which `mark_products` has seen every operation that they enter."""
        return {leaf for leaves in self._sources.values() for leaf in leaves} - {
            leaf
            for node in filter(_is_opaque, self._inputs)
            for one in self._inputs[node]
            for leaf in self._sources.get(one, ())
        }

    def find_hidden_uses(self) -> None:
        """Set `is_hidden` of the uses. A later graph that continues this one may set it for more of them."""
        leads_to_features: set[Node] = set()
        for node in reversed(self._inputs):
            if node in leads_to_features or self._uses(node) or _MAKES_FEATURES.fullmatch(node.name()):
                leads_to_features.update(self._inputs[node])
        heads: set[Tensor] = set()  # one use as a head is enough, and an unrolled sequence has thousands
        for node in self._inputs:
            for use in self._uses(node):
                if node in leads_to_features or (not heads.issuperset(use.weights) and self._is_bypassed(node)):
                    use.is_hidden = True
                else:
                    heads.update(use.weights)

    def _uses(self, node: Node) -> list[Use]:
        return _metadata(node).get(self._key, [])

    def _is_bypassed(self, layer: Node) -> bool:
        """Return whether the layer's result is added to an activation from which it was computed."""
        sums = [node for node in _reachable(layer, self._consumers.__getitem__) if node.name() == "AddBackward0"]
        earlier = _reachable(layer, self._inputs.__getitem__) if sums else set()
        return any(one in earlier and self._inputs[one] for node in sums for one in self._inputs[node])


def _metadata(node: Node) -> dict[object, list[Use]]:
    return node.metadata  # type: ignore[return-value]  # torch annotates this property as a method


def _is_opaque(node: Node) -> bool:
    return isinstance(node, BackwardCFunction)


def _reachable(start: Node, neighbors: Callable[[Node], list[Node]]) -> set[Node]:
    found: set[Node] = set()
    stack = [start]
    while stack:
        new = set(neighbors(stack.pop())) - found
        found |= new
        stack += new
    return found
