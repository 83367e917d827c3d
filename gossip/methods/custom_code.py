"""Finds the code of a method that the theory of its matrices does not describe."""

from __future__ import annotations

from gosgd.gossip.methods.base import Exchange
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.method_config import MethodConfig


def custom_class(method: type[Exchange]) -> type | None:
    """Return the user's most derived class that has code of its own. One that only replaces `Options` has none."""
    for owner in method.__mro__:
        if owner in Exchange.__mro__ or owner.__module__.startswith("gosgd.gossip.methods."):
            continue
        for name, member in vars(owner).items():
            if name != "Options" and _is_code(name, member):
                return owner
    return None


def _is_code(name: str, member: object) -> bool:
    return not name.startswith("__annotate") and (callable(member) or isinstance(member, property | classmethod))


def code_without_theory(method: type[Exchange], options: MethodConfig) -> str:
    """Name the update rule, or the subclass that has only inherited its schedule. Return "" if there is neither."""
    if isinstance(options, MatrixConfig | GoSGDConfig) and (rule := options.update_rule()) is not None:
        return f"the rule {type(rule).__name__}"
    custom = custom_class(method)
    if custom is None:
        return ""
    declared = type(options).exchanges
    bases = method.__mro__[method.__mro__.index(custom) + 1 :]
    inherited = [base.Options.exchanges for base in bases if hasattr(base, "Options")]
    has_own_schedule = declared not in inherited and not declared.__module__.startswith("gosgd.gossip.")
    return "" if has_own_schedule else f"the class {custom.__name__}"
