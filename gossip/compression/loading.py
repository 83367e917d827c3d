"""Builds compressors from the option `exchange.compress`."""

import copy
import functools
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gosgd.configs.quoted_numbers import unquote_arguments
from gosgd.configs.user_code_location import format_user_error
from gosgd.configs.user_components import check_call, import_object
from gosgd.gossip.compression.base import Compressor, InPlaceCompressor
from gosgd.gossip.compression.checked import CheckedCompressor, TrustedCompressor
from gosgd.gossip.compression.fused.selection import fused_compressor
from gosgd.gossip.compression.half import BFloat16, Float16
from gosgd.gossip.compression.int2 import Int2
from gosgd.gossip.compression.int4 import Int4
from gosgd.gossip.compression.int8 import Int8
from gosgd.gossip.compression.modulo import Modulo
from gosgd.gossip.compression.sign import Sign
from gosgd.gossip.compression.topk import TopK
from gosgd.utils.errors import UserError, describe
from gosgd.utils.private_random import preserve_random_state, private_random

COMPRESSORS: dict[str, type[Compressor]] = {
    "float16": Float16,
    "bfloat16": BFloat16,
    "int8": Int8,
    "int4": Int4,
    "int2": Int2,
    "sign": Sign,
    "topk": TopK,
    "modulo": Modulo,
}
_NAMES = {compressor: name for name, compressor in COMPRESSORS.items()}
_ONLY_FOR_UPDATES = Int4, Int2, Sign, TopK
_TRIAL_NUMEL = 4096
_MAX_PROMPT_ERROR = 0.25
"""A relative squared error between that of `int2` and those of `sign` and of `topk` with a quarter of the values."""
NO_COMPRESSION = None, "none", {"name": "none"}


class Compression:
    """A value of `exchange.compress`: a name, `module:Class`, a class, an instance, or a mapping with `name`.

    Attributes:
        name: the name of a built-in compressor, or of the user's class.
        sizer: an instance that only tells the sizes and costs of messages.

    Raises:
        UserError: the value is not a compressor, or an option is invalid.
    """

    def __init__(self, given: Any) -> None:
        self._options = dict(given) if isinstance(given, Mapping) else {"name": given}
        if "name" not in self._options:
            raise UserError(f"got only the options {sorted(self._options)}, expected also a name, such as name: topk")
        target = name = self._options.pop("name", None)
        if isinstance(name, str):
            target = import_object(name) if ":" in name else COMPRESSORS.get(name)
        self._target = target
        unwrapped = target.func if isinstance(target, functools.partial) else target
        self._class = unwrapped if isinstance(unwrapped, type) else type(unwrapped)
        if not issubclass(self._class, Compressor):
            raise UserError(
                f"got {describe(name)}, expected one of none, {', '.join(COMPRESSORS)}, or 'module:Class' of"
                " a gosgd.Compressor"
            )
        self.name = _NAMES.get(self._class, self._class.__name__)
        self.is_built_in = self._class in _NAMES
        self.suits_weights = not issubclass(self._class, _ONLY_FOR_UPDATES)
        if not isinstance(target, Compressor):
            check_call("compressor", self.name, target, **self._options)
        elif self._options:
            raise UserError(
                f"got the options {sorted(self._options)} for an instance, expected none; pass them to its constructor"
            )
        self.sizer = self.create()

    def _instantiate(self) -> Compressor:
        if isinstance(self._target, Compressor):
            return copy.deepcopy(self._target)
        try:
            options = unquote_arguments(self._class, self._options) if self.is_built_in else self._options
            compressor: Compressor = self._target(**options)
        except (TypeError, ValueError) as error:
            reason = str(error) if self.is_built_in else format_user_error(error)
            raise UserError(f"{self.name}: {reason}") from error
        return compressor

    def create(self, like: Tensor | None = None) -> InPlaceCompressor:
        """Return the compressor for one block, whose vectors have the device and dtype of `like`.

        The first call for a GPU compiles the kernels. Without `like`, the compressor runs torch code on any device.
        """
        if like is not None and self.is_built_in:
            instance = self._instantiate()
            options = {"bits": instance.bits} if isinstance(instance, Modulo) else {}
            if (fused := fused_compressor(self.name, options, like)) is not None:
                return fused
        if self.is_built_in and isinstance(compressor := self._instantiate(), InPlaceCompressor):
            return compressor
        return (TrustedCompressor if self.is_built_in else CheckedCompressor)(self._instantiate)

    @property
    def delays_updates(self) -> bool:
        """Whether error feedback needs many exchanges to deliver an update, judging by one of Gaussian noise."""
        update = torch.randn(
            _TRIAL_NUMEL, dtype=torch.float32, generator=torch.Generator().manual_seed(0), device="cpu"
        )
        with preserve_random_state(), private_random(0):  # all workers must get the same answer
            compressor = self.create()
            error = compressor.decode(compressor.encode(update), torch.zeros_like(update)) - update
        return bool(error.square().mean() > _MAX_PROMPT_ERROR)

    def check_suits_weights(self, method: str) -> None:
        """Raise `UserError` if the compressor is too coarse for a method that sends weights rather than updates."""
        if not self.suits_weights:
            raise UserError(
                f"got {self.name}, which would destroy the weights that {method} sends, expected modulo, int8"
                " or a 16-bit format; to compress differences, use persyn, diloco, or matrix with a CHOCO rule"
            )
