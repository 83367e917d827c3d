"""Variants of the exchange methods with equal rates or message counts, for comparisons."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from gosgd.gossip.communication_matrices import messages
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.method_config import MethodConfig


class Variant(NamedTuple):
    """A method with fixed values for some of its options.

    Attributes:
        method: name or `package.module:Class` of the exchange; None if the method can only be simulated.
    """

    method: str | None
    config: type[MethodConfig]
    options: Mapping[str, Any]

    def at(self, rate: float, **options: Any) -> MethodConfig:
        """Options with `rate` exchanges of a worker per step, if the method has an adjustable rate.

        Raises:
            ZeroDivisionError: the rate is 0 and the method has a period.
        """
        return self.config.of(**{**self.options, **self.config.at_rate(rate), **options})


def variants() -> dict[str, Variant]:
    """Variants of the registered methods by name, such as `easgd_async`; omits methods with required options."""
    found: dict[str, Variant] = {}
    for name in METHODS.names():
        config: type[MethodConfig] = METHODS.config(name)
        if not any(field.is_required() for field in config.model_fields.values()):
            found |= {f"{name}_{suffix}".strip("_"): Variant(name, config, o) for suffix, o in config.variants.items()}
    return found


def alternatives(config: MethodConfig, workers: int) -> Iterator[tuple[str, MethodConfig]]:
    """Half and twice the rate, and the other variants with about the same number of messages.

    Yields:
        A description as in YAML, and the options.
    """
    if workers == 1:
        return
    sent = messages(config.exchanges(workers), workers)
    rate = config.exchange_rate(workers)
    for other in sorted({rate / 2, min(config.highest_rate(workers), 2 * rate)} - {rate}):
        if changed := config.at_rate(other):
            found = config.model_copy(update=changed)
            yield named(found, changed), found
    for variant in variants().values():
        own = isinstance(config, variant.config)
        if own and all(getattr(config, key) == value for key, value in variant.options.items()):
            continue
        most, highest = messages(variant.at(1.0).exchanges(workers), workers), variant.at(1.0).highest_rate(workers)
        rated = variant.config.at_rate(1.0)
        if most and (sent or own or not rated):
            found = variant.at(float(f"{min(highest, sent / most):.3g}"))
            yield named(found, {**rated, **variant.options}), found


def named(config: MethodConfig, shown: Iterable[str] = ()) -> str:
    """A method as in YAML, with the options that differ from the defaults and those in `shown`."""
    words = [f"method: {getattr(config, 'method', type(config).__name__)}"]
    defaults = {key: field.default for key, field in type(config).model_fields.items()}
    for key, value in config:
        if key not in ("method", "trace") and value is not None and (value != defaults.get(key) or key in shown):
            words.append(f"{key}: {value:g}" if isinstance(value, float) else f"{key}: {value}")
    return ", ".join(words)
