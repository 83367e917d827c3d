"""The record of one forward pass.

Compiled code adds to linked lists here. Dynamo guards on the length of a Python list, so appending to one would compile
each block and each pass again.
"""

import weakref
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from gosgd.regularizers.layer_hooks import LayerCall

Capture = tuple[LayerCall, tuple[Any, ...], Tensor, Tensor | None]
"""A call of a layer with its inputs, its activations and the padding mask."""


class _Link:
    def __init__(self, previous: _Link | None = None, capture: Capture | None = None) -> None:
        self.previous, self.capture = previous, capture


class ForwardPass:
    """What a regularizer has recorded during one call of the model, or during direct calls of its submodules."""

    def __init__(
        self, previous: ForwardPass | None = None, is_training: bool = False, is_declared: bool = False
    ) -> None:
        self.previous = previous  # the preceding pass, if it counts too
        self.is_training = is_training  # if so, the pass counts even if it skips all selected layers
        self.is_declared = is_declared  # whether it ran inside `average_passes`
        self.is_outdated = False  # if so, it counts only as long as it is the last pass
        self.seen: dict[str, list[Any]] = {}  # layer name -> what `observe` returned for each call
        self.masked: set[str] = set()  # layers that had a padding mask
        self.batch_sizes: list[int] = []  # the first dimensions of the recorded tensors
        # Only the regularizers that need these three record them.
        self.model_input: Tensor | None = None
        self.logits: Tensor | None = None
        self.last_layer: nn.Module | None = None
        self.has_deferred = False
        self._deferred = _Link()
        self._retained_graph: list[bool] = []  # `retain_graph` of each backward pass through the model's output
        self._output_hook: weakref.ref[Any] | None = None  # dies with the autograd nodes of the model's output

    def defer(self, capture: Capture) -> None:
        """Keep activations from compiled or checkpointed code until the penalty is computed."""
        self._deferred, self.has_deferred = _Link(self._deferred, capture), True

    def pop_deferred(self) -> list[Capture]:
        """Remove and return the deferred activations, newest first."""
        captures = []
        while self._deferred.previous is not None and self._deferred.capture is not None:
            captures.append(self._deferred.capture)
            self._deferred = self._deferred.previous
        return captures

    def watch_backward(self, output: Any) -> None:
        """Track whether the model's output is still in use, and the backward passes through it."""
        retained = self._retained_graph  # a hook that referred to `self` would keep the graph alive forever

        def hook(_: Any) -> None:
            retained.append(torch._C._autograd._get_current_graph_task_keep_graph())

        self._output_hook = weakref.ref(hook)
        for leaf in tree_leaves(output):
            for tensor in [leaf, *tree_leaves(getattr(leaf, "__dict__", None))]:  # such as the fields of a dataclass
                if isinstance(tensor, Tensor) and tensor.grad_fn is not None:
                    tensor.grad_fn.register_prehook(hook)

    def drop_finished_passes(self) -> None:
        """Unlink the preceding passes that cannot be part of the next loss."""
        record = self
        while (previous := record.previous) is not None:
            if previous.is_outdated or (not torch.compiler.is_compiling() and previous._is_finished()):
                record.previous = previous.previous
            else:
                record = previous

    def _is_finished(self) -> bool:
        is_discarded = self._output_hook is not None and self._output_hook() is None
        return (is_discarded and not self.is_declared) or self.is_graph_freed()

    def is_graph_freed(self) -> bool:
        """Return whether a backward pass has consumed this pass's graph, as in crafting an adversarial example."""
        if self._deferred.capture is not None:
            _, _, activations, _ = self._deferred.capture
            try:  # compiled code cannot call `watch_backward`, but its autograd node raises here once it is freed
                getattr(activations.grad_fn, "_raw_saved_tensors", None)
            except RuntimeError:
                return True
        return not all(self._retained_graph)
