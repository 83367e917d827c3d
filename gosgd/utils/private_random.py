"""Keeps code that runs beside the training step away from torch's global random number generators.

Otherwise, the timing of two threads would decide which numbers go to a rule's stochastic rounding and which to dropout.
"""

import contextlib
import sys
import zlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gosgd.utils.errors import ConfigError

_RANDOM_FUNCTIONS = {
    *("rand", "randn", "randint", "randperm", "bernoulli", "binomial", "multinomial", "normal", "poisson"),
    *("bernoulli_", "cauchy_", "exponential_", "geometric_", "log_normal_", "normal_", "random_", "uniform_"),
    *("_standard_gamma", "_sample_dirichlet"),
}
_LIKE_FUNCTIONS: dict[str, Callable[..., Tensor]] = {
    "rand_like": Tensor.uniform_,
    "randn_like": Tensor.normal_,
    "randint_like": Tensor.random_,
}
"""In-place equivalents of the functions that take no generator in older versions of torch."""
_is_private = ContextVar("has_private_random", default=False)


class _PrivateGenerators(TorchFunctionMode):
    def __init__(self, seed: object) -> None:
        super().__init__()
        self._seed = zlib.crc32(repr(seed).encode())
        self._was_reseeded = False
        self._generators: dict[torch.device, torch.Generator] = {}

    def notice_reseeding(self, frame: object, event: str, function: Any) -> None:
        """A profile function, which sees only its thread. The seed itself would not tell which thread changed it."""
        if event == "c_call" and function.__name__ == "manual_seed" and function.__self__ is torch.default_generator:
            self._was_reseeded = True

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, options = getattr(func, "__name__", ""), dict(kwargs or {})
        if (name not in _RANDOM_FUNCTIONS and name not in _LIKE_FUNCTIONS) or options.get("generator") is not None:
            return func(*args, **options)
        if self._was_reseeded:
            raise ConfigError(
                f"got torch.manual_seed and then {name} in an overlapped exchange, expected no use of the global seed,"
                " which the training step shares; pass generator=torch.Generator(device).manual_seed(seed)"
            )
        options.pop("generator", None)
        if name in _LIKE_FUNCTIONS:
            bounds = [options.pop(key) for key in ("low", "high") if key in options]
            func, args, options = _LIKE_FUNCTIONS[name], (torch.empty_like(args[0], **options), *args[1:], *bounds), {}
        devices = (value.device for value in (*args, *options.values()) if isinstance(value, Tensor))
        device = torch.device(options.get("device") or next(devices, torch.get_default_device()))
        if device not in self._generators:
            self._generators[device] = torch.Generator(device).manual_seed(self._seed)
        return func(*args, **options, generator=self._generators[device])


@contextlib.contextmanager
def private_random(seed: object, rejects_reseeding: bool = False) -> Iterator[None]:
    """Give a generator with this seed to the calling thread's random functions, unless they have one."""
    generators = _PrivateGenerators(seed)
    token = _is_private.set(True)
    if rejects_reseeding and sys.getprofile() is None:  # do not displace a profiler
        sys.setprofile(generators.notice_reseeding)
    try:
        with generators:
            yield
    finally:
        if sys.getprofile() == generators.notice_reseeding:
            sys.setprofile(None)
        _is_private.reset(token)


def preserve_random_state() -> contextlib.AbstractContextManager[object]:
    """Return a context for one-time setup, whose draws must not shift the random numbers of a resumed job."""
    # Restoring the global state in the background would rewind the training step's generator.
    return private_random(0) if _is_private.get() else torch.random.fork_rng(devices=[])
