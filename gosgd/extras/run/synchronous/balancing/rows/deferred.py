"""Lazily fetched outputs, whose offloaded samples stay on the fast rank until the script reads them.

This avoids sending large outputs that are rarely read, such as the logits that a model returns with its loss.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._mode_utils import no_dispatch
from torch.utils._pytree import tree_leaves, tree_map_only

_PROPERTIES = "shape dtype device layout ndim requires_grad grad_fn is_leaf is_cuda is_cpu is_sparse is_nested grad"
_METHODS = "size dim numel stride __len__ is_floating_point is_complex is_contiguous retain_grad register_hook __hash__"
_METADATA_FUNCTIONS = {
    *(getattr(Tensor, name).__get__ for name in _PROPERTIES.split()),
    *(getattr(Tensor, name) for name in _METHODS.split()),
}


class MissingRows:
    """The slices of an output that are still on other ranks. `fetch` returns them as (start index, slice) pairs."""

    def __init__(self, dim: int, fetch: Callable[[], list[tuple[int, Tensor]]]) -> None:
        self._dim = dim
        self._fetch: Callable[[], list[tuple[int, Tensor]]] | None = fetch
        self._blocks: list[tuple[int, Tensor]] = []

    def fetch(self) -> None:
        if self._fetch is not None:
            self._blocks, self._fetch = self._fetch(), None

    def write_into(self, output: Tensor) -> None:
        self.fetch()
        for start, block in self._blocks:
            output.narrow(self._dim, start, block.shape[self._dim]).copy_(block)


class DeferredOutput(Tensor):
    """A tensor that downloads its offloaded samples when its values are first used. Until then they are NaN."""

    _missing: MissingRows | None

    @staticmethod
    def of(output: Tensor, missing: MissingRows | None) -> DeferredOutput:
        """Wrap `output` as a `DeferredOutput` that shares its storage and autograd graph."""
        with torch._C.DisableTorchFunctionSubclass():
            deferred = output.as_subclass(DeferredOutput)
        deferred._missing = missing
        return deferred

    def _complete(self) -> None:
        if (missing := self._missing) is not None:
            with torch._C.DisableTorchFunctionSubclass(), no_dispatch():
                values = self.data
            missing.write_into(values)
            self._missing = None

    def _materialize(self) -> Tensor:
        self._complete()
        with torch._C.DisableTorchFunctionSubclass():
            return self.view_as(self)

    @classmethod
    @torch.compiler.disable  # type: ignore[misc, untyped-decorator, unused-ignore]
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in _METADATA_FUNCTIONS:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **(kwargs or {}))
        # DDP clones its outputs with `find_unused_parameters`, which must not trigger a download.
        if function is Tensor.clone and not torch.is_grad_enabled():
            with torch._C.DisableTorchFunctionSubclass(), no_dispatch():
                copy = function(*args, **(kwargs or {}))
            return cls.of(copy, args[0]._missing)
        args, kwargs = tree_map_only(cls, cls._materialize, (args, kwargs or {}))
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Download the missing samples for operators called from C++, which bypass `__torch_function__`."""
        for one in tree_leaves((args, kwargs)):
            if isinstance(one, cls):
                one._complete()
        with no_dispatch():
            return function(*args, **(kwargs or {}))
