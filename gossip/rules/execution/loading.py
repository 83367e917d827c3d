"""Turns the option `rule` into an `UpdateRule`, and checks that the rule suits a topology."""

from __future__ import annotations

import copy
import difflib
import functools
import inspect
from collections.abc import Mapping
from types import CodeType
from typing import Any, Literal

import numpy as np

from gosgd.configs.user_code_location import message
from gosgd.configs.user_components import check_call, import_object, signature
from gosgd.gossip import rules
from gosgd.gossip.communication_matrices import Mix, Push
from gosgd.gossip.rules import UpdateRule
from gosgd.utils.errors import UserError, describe

_HOOK_PARAMETERS = {
    "init": ("weights",),
    "gradient": ("gradient", "weights", "state", "mix"),
    "exchange": ("weights", "state", "mix"),
    "merge": ("weights", "message", "state"),
}
NO_TRACE_OF_RULES = (
    "got a trace with an update rule, expected trace: off; gosgd replay multiplies matrices and cannot run a rule"
)
NO_MIX = "got a call of mix in `gradient`, expected none, because GoSGD's workers never wait; use the method matrix"
Method = Literal["matrix", "gosgd"]


def names_rule(given: Any) -> bool:
    """Return whether the value of an option stands for an update rule."""
    try:
        _find(given)
    except UserError:
        return False
    return True


def create_rule(given: Any, method: Method = "matrix") -> UpdateRule:
    """Return the rule for `module:Class`, a class or an instance, or for a mapping of its `name` and options.

    Raises:
        UserError: it is no rule, rejects an option, or has a hook with the wrong parameters or for another method.
    """
    found, options = _find(given)
    if isinstance(found, UpdateRule):
        if options:
            raise UserError(
                f"rule: the options {sorted(options)} cannot be applied to an instance; pass them to its constructor,"
                " or pass the class"
            )
        rule = copy.copy(found)  # the user may pass one instance to several exchanges
    else:
        name = getattr(found, "func", found).__name__
        check_call("rule", name, found, **options)
        try:
            rule = found(**options)
        except (TypeError, ValueError) as error:
            raise UserError(f"rule {name} with {options}: {message(error)}") from error
    _check_method(rule, method)
    _check_interface(rule, method)
    return rule


def overrides(rule: UpdateRule, hook: str) -> bool:
    """Return whether a rule has its own version of a hook."""
    return getattr(getattr(rule, hook), "__func__", None) is not getattr(UpdateRule, hook)


def accepts(rule: UpdateRule, hook: str, arguments: int) -> bool:
    """Return whether a hook can be called with this number of arguments."""
    try:
        signature(getattr(rule, hook)).bind(*range(arguments))
    except TypeError:
        return False
    return True


def has_merge_hook(given: Any) -> bool:
    """Return whether a rule is written for GoSGD. Rules from before that hook may have a helper named `merge`."""
    found, _ = _find(given)
    found = found.func if isinstance(found, functools.partial) else found
    kind: Any = found if isinstance(found, type) else type(found)
    if kind.merge is UpdateRule.merge or not inspect.isfunction(kind.merge):
        return False
    others = (member for base in kind.__mro__ for name, member in vars(base).items() if name != "merge")
    return not any(_uses_merge(inspect.unwrap(one).__code__) for one in others if inspect.isfunction(one))


def _uses_merge(code: CodeType) -> bool:
    return "merge" in code.co_names or any(_uses_merge(one) for one in code.co_consts if isinstance(one, CodeType))


def _find(given: Any) -> tuple[Any, dict[str, Any]]:
    options = dict(given) if isinstance(given, Mapping) else {"name": given}
    name = options.pop("name", None)
    found = import_object(name) if isinstance(name, str) and ":" in name else name
    made = found.func if isinstance(found, functools.partial) else found
    if not issubclass(made if isinstance(made, type) else type(made), UpdateRule):
        bundled = ", ".join(f"gosgd:{one}" for one in rules.__all__ if one != "UpdateRule")
        raise UserError(
            f"rule: got the name {describe(name)}, expected 'module:Class' of a gosgd.UpdateRule, or one of {bundled}"
        )
    return found, options


def _check_method(rule: UpdateRule, method: Method) -> None:
    name = f"rule {type(rule).__name__}"
    if method == "matrix" and has_merge_hook(rule):
        raise UserError(
            f"{name}: got `merge`, which the method matrix never calls, expected `exchange`; or use the method gosgd"
        )
    if method == "gosgd" and overrides(rule, "exchange"):
        raise UserError(
            f"{name}: got `exchange`, which the method gosgd never calls, expected `merge`; or use the method matrix"
        )
    if method == "gosgd" and rule.gradient_needs_mix:
        raise UserError(f"{name}: {NO_MIX}")


def _check_interface(rule: UpdateRule, method: Method) -> None:
    name = type(rule).__name__
    methods = [key for key, member in vars(type(rule)).items() if callable(member) and not key.startswith("_")]
    for hook, parameters in _HOOK_PARAMETERS.items():
        if hook == ("merge" if method == "matrix" else "exchange"):
            continue
        misspelled = difflib.get_close_matches(hook, set(methods) - {hook}, cutoff=0.85)
        if misspelled and getattr(type(rule), hook) is getattr(UpdateRule, hook):
            raise UserError(
                f"rule {name}: got the method `{misspelled[0]}`, which gosgd never calls, expected `{hook}`"
            )
        omits_mix = hook == "gradient" and accepts(rule, hook, len(parameters) - 1)
        if not omits_mix and not accepts(rule, hook, len(parameters)):
            found = signature(getattr(rule, hook))
            raise UserError(f"rule {name}: got {hook}{found}, expected {hook}({', '.join(parameters)})")
    for reserved in ("rank", "workers", "step", "lr", "shapes"):
        if hasattr(rule, reserved):  # such as the rank of a low-rank compressor, or a server's learning rate
            raise UserError(
                f"rule {name}: got an attribute `{reserved}`, which is reserved for gosgd, expected another name"
            )


def check_matrix(rule: UpdateRule, move: Mix, first: Mix) -> None:
    """Check a matrix of the topology whose first one is `first`.

    Raises:
        UserError: the rule has no meaning with it.
    """
    name = f"rule {type(rule).__name__}"
    if isinstance(move, Push):
        raise UserError(
            f"{name}: got a column-stochastic matrix, expected rows that sum to 1: update rules do not support push-sum"
        )
    if move.uses_center:
        raise UserError(
            f"{name}: update rules do not support a matrix with a central variable; use schedule: complete, and keep"
            " the server's variables in the rule's state"
        )
    if rule.needs_constant_matrix and not np.array_equal(move.matrix, first.matrix):
        raise UserError(
            f"{name}: got a mixing matrix that changes between rounds, expected a constant one such as ring or torus"
        )
