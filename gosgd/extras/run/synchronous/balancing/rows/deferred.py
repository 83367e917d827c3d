"""An output whose rows stay with the helper until the script reads it, as the logits beside a loss rarely are."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._mode_utils import no_dispatch
from torch.utils._pytree import tree_leaves, tree_map_only

_PROPERTIES = "shape dtype device layout ndim requires_grad grad_fn is_leaf is_cuda is_cpu is_sparse is_nested grad"
_METHODS = "size dim numel stride __len__ is_floating_point is_complex is_contiguous retain_grad register_hook __hash__"
_WITHOUT_VALUES = {
    *(getattr(Tensor, name).__get__ for name in _PROPERTIES.split()),
    *(getattr(Tensor, name) for name in _METHODS.split()),
}


class MissingRows:
    """The rows that an output lacks.

    Args:
        fetch: returns them, each block with its first index.
    """

    def __init__(self, dim: int, fetch: Callable[[], list[tuple[int, Tensor]]]) -> None:
        self._dim = dim
        self._fetch: Callable[[], list[tuple[int, Tensor]]] | None = fetch
        self._blocks: list[tuple[int, Tensor]] = []

    @property
    def is_fetched(self) -> bool:
        """Whether the rows are in this process."""
        return self._fetch is None

    def fetch(self) -> None:
        """Get the rows from the helpers."""
        if self._fetch is not None:
            self._blocks, self._fetch = self._fetch(), None

    def write_into(self, output: Tensor) -> None:
        """Fetch the missing rows, and copy them into an output."""
        self.fetch()
        for start, block in self._blocks:
            output.narrow(self._dim, start, block.shape[self._dim]).copy_(block)


class DeferredOutput(Tensor):
    """A tensor that completes itself before its values are used. Until then the missing ones are NaN."""

    _missing: MissingRows | None

    @staticmethod
    def of(output: Tensor, missing: MissingRows | None) -> DeferredOutput:
        """Return a view of an output with the same graph."""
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

    def _plain(self) -> Tensor:
        self._complete()
        with torch._C.DisableTorchFunctionSubclass():
            return self.view_as(self)

    @classmethod
    @torch.compiler.disable  # type: ignore[misc, untyped-decorator, unused-ignore]
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in _WITHOUT_VALUES:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **(kwargs or {}))
        if function is Tensor.clone and not torch.is_grad_enabled():  # DDP does so with `find_unused_parameters`
            with torch._C.DisableTorchFunctionSubclass(), no_dispatch():
                copy = function(*args, **(kwargs or {}))
            return cls.of(copy, args[0]._missing)
        args, kwargs = tree_map_only(cls, cls._plain, (args, kwargs or {}))
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Operations that C++ begins come only here."""
        for one in tree_leaves((args, kwargs)):
            if isinstance(one, cls):
                one._complete()
        with no_dispatch():
            return function(*args, **(kwargs or {}))
