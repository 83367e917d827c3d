"""Detects user-defined subclasses and update rules, whose effect cannot be predicted from the mixing matrices."""

import inspect

from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix import MatrixExchange
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.methods.p2p.options import PeerToPeerConfig


def check_method_options(method: type[Exchange], options: MethodConfig, workers: int) -> None:
    """Raise `UserError` if a method, which may be a user's subclass, cannot run with these options and workers."""
    options.check(workers)
    if issubclass(method, MatrixExchange):
        method.check_exchanges(options, workers)


def custom_class(method: type[Exchange], instance_methods_only: bool = False) -> type | None:
    """Return the first non-gosgd class in the MRO that defines a function or property, or None if there is none.

    Args:
        instance_methods_only: ignore properties and class methods, which can change results but do not communicate.
    """
    for cls in method.__mro__:
        if cls in Exchange.__mro__ or cls.__module__.startswith("gosgd.gossip.methods."):
            continue
        for name, attribute in vars(cls).items():
            if instance_methods_only and not inspect.isfunction(attribute):
                continue
            if name != "Options" and _is_method_or_property(name, attribute):
                return cls
    return None


def _is_method_or_property(name: str, attribute: object) -> bool:
    return not name.startswith("__annotate") and (callable(attribute) or isinstance(attribute, property | classmethod))


def describe_unmodelled_code(method: type[Exchange], options: MethodConfig) -> str:
    """Return a phrase like "the rule X" for user code that the mixing matrices do not describe, or "" if none."""
    if (
        isinstance(options, OverlappingConfig | GoSGDConfig | PeerToPeerConfig)
        and (rule := options.update_rule()) is not None
    ):
        return f"the rule {type(rule).__name__}"
    if isinstance(options, OverlappingConfig) and (compression := options.message_compression()):
        return f"the compressor {compression.name}"
    user_class = custom_class(method)
    if user_class is None:
        return ""
    schedule_fn = type(options).exchanges
    bases = method.__mro__[method.__mro__.index(user_class) + 1 :]
    inherited_schedule_fns = [base.Options.exchanges for base in bases if hasattr(base, "Options")]
    has_custom_schedule = schedule_fn not in inherited_schedule_fns and not schedule_fn.__module__.startswith(
        "gosgd.gossip."
    )
    return "" if has_custom_schedule else f"the class {user_class.__name__}"
