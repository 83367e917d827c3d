"""Builds configs of different exchange methods with equal communication rates, so that they can be compared fairly."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from gosgd.gossip.communication_matrices import messages
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.utils.errors import UserError


class Variant(NamedTuple):
    """An exchange method with preset options, such as EASGD with `mode="async"`.

    Attributes:
        method: name or `package.module:Class` of the exchange; None if the method can only be simulated.
    """

    method: str | None
    config: type[MethodConfig]
    options: Mapping[str, Any]

    def at(self, rate: float, **options: Any) -> MethodConfig:
        """Return options with `rate` exchanges per worker and step, if the method's rate is adjustable.

        Raises:
            ZeroDivisionError: `rate` is 0 for a method that is configured by its period, 1 / `rate`.
        """
        return self.config.of(**{**self.options, **self.config.at_rate(rate), **options})


def variants() -> dict[str, Variant]:
    """Return all method presets by name, such as `easgd_async`.

    Methods with required options are omitted, and so is `matrix`, which is compared under the names of its topologies.
    """
    by_name: dict[str, Variant] = {}
    for name in METHODS.names():
        config: type[MethodConfig] = METHODS.config(name)
        if name != "matrix" and not any(field.is_required() for field in config.model_fields.values()):
            by_name |= {
                f"{name}_{suffix}".strip("_"): Variant(name, config, options)
                for suffix, options in config.variants.items()
            }
    return by_name


def alternatives(config: MethodConfig, workers: int) -> Iterator[tuple[str, MethodConfig]]:
    """Yield baselines for `config`: half and twice its exchange rate, and other methods that send as many messages.

    Yields:
        A YAML-style description and the config.
    """
    if workers == 1:
        return
    message_rate = messages(config.exchanges(workers), workers)
    rate = config.exchange_rate(workers)
    for new_rate in sorted({rate / 2, min(config.highest_rate(workers), 2 * rate)} - {rate}):
        if overrides := config.at_rate(new_rate):
            candidate = config.model_copy(update=overrides)
            yield format_method(candidate, overrides), candidate
    for variant in variants().values():
        is_same_method = isinstance(config, variant.config)
        if is_same_method and all(getattr(config, key) == value for key, value in variant.options.items()):
            continue
        max_messages, max_rate = (
            messages(variant.at(1.0).exchanges(workers), workers),
            variant.at(1.0).highest_rate(workers),
        )
        rate_options = variant.config.at_rate(1.0)
        if max_messages and (message_rate or is_same_method or not rate_options):
            try:
                candidate = variant.at(float(f"{min(max_rate, message_rate / max_messages):.3g}"))
            except UserError:  # the rate is outside this method's range
                continue
            yield format_method(candidate, {**rate_options, **variant.options}), candidate


def format_method(config: MethodConfig, shown: Iterable[str] = ()) -> str:
    """Format a method config in YAML style, listing non-default options and the options in `shown`."""
    entries = [f"method: {getattr(config, 'method', type(config).__name__)}"]
    defaults = {key: field.default for key, field in type(config).model_fields.items()}
    for key, value in config:
        if key not in ("method", "trace") and value is not None and (value != defaults.get(key) or key in shown):
            entries.append(f"{key}: {value:g}" if isinstance(value, float) else f"{key}: {value}")
    return ", ".join(entries)
