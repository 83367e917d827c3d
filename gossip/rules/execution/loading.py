"""Builds an `UpdateRule` from the `rule` option, and checks that the rule supports the topology."""

import copy
import difflib
import functools
import inspect
from collections.abc import Mapping
from types import CodeType
from typing import Any, Literal

import numpy as np

from gosgd.configs.quoted_numbers import unquote_arguments
from gosgd.configs.user_code_location import format_user_error
from gosgd.configs.user_components import check_call, import_object, signature
from gosgd.gossip import rules
from gosgd.gossip.communication_matrices import Mix, PushSumMix
from gosgd.gossip.rules import PeerRule, UpdateRule, diloco
from gosgd.utils.errors import UserError, describe

_HOOK_PARAMETERS = {
    "init": ("weights",),
    "gradient": ("gradient", "weights", "state", "mix"),
    "exchange": ("weights", "state", "mix"),
    "apply": ("weights", "snapshot", "result", "state"),
    "merge": ("weights", "message", "state"),
    "after_step": ("weights", "state", "link"),
    "on_message": ("weights", "message", "state", "link"),
    "on_disconnect": ("peer", "state"),
}
_METHOD_HOOKS = {"matrix": ("exchange",), "gosgd": ("merge",), "p2p": ("after_step", "on_message", "on_disconnect")}
NO_TRACE_MESSAGE = (
    "got a trace with an update rule, expected trace: off; gosgd replay multiplies matrices and cannot run a rule"
)
NO_MIX_MESSAGE = (
    "got a call of mix in `gradient`, expected none, because asynchronous workers never wait; use the method matrix"
)
NO_OVERLAPPED_MIX_MESSAGE = (
    "got overlap_steps with a call of mix in `gradient`, expected only one of them, because every step needs its"
    " result; set overlap_steps to 0"
)
Method = Literal["matrix", "gosgd", "p2p"]


def is_rule_spec(given: Any) -> bool:
    """Return whether an option value refers to an update rule."""
    try:
        _resolve_rule(given)
    except UserError:
        return False
    return True


def create_rule(given: Any, method: Method = "matrix") -> UpdateRule:
    """Build a rule from a `module:Class` string, a class, an instance, or a mapping with `name` and options.

    Raises:
        UserError: the value is not a rule, an option is invalid, or a hook has the wrong signature or is unsupported.
    """
    target, options = _resolve_rule(given)
    if isinstance(target, UpdateRule):
        if options:
            raise UserError(
                f"rule: the options {sorted(options)} cannot be applied to an instance; pass them to its constructor,"
                " or pass the class"
            )
        rule = copy.copy(target)  # the user may pass one instance to several exchanges
    else:
        name = getattr(target, "func", target).__name__
        check_call("rule", name, target, **options)
        try:
            if isinstance(target, type) and target.__module__.startswith("gosgd.gossip."):
                options = unquote_arguments(target, options)
            rule = target(**options)
        except (TypeError, ValueError) as error:
            raise UserError(f"rule {name} with {options}: {format_user_error(error)}") from error
    _check_method(rule, method)
    _check_interface(rule, method)
    return rule


def overrides(rule: UpdateRule, hook: str) -> bool:
    return getattr(getattr(rule, hook), "__func__", None) is not getattr(PeerRule, hook)


def is_built_in(rule: UpdateRule) -> bool:
    return type(rule).__module__.startswith("gosgd.")


def is_blockwise(rule: UpdateRule) -> bool:
    """A subclass of a built-in rule must declare `blockwise` again, because it may use, say, a global norm."""
    owner = next(cls for cls in type(rule).__mro__ if "blockwise" in vars(cls))
    return type(rule).blockwise is True and (is_built_in(rule) or not owner.__module__.startswith("gosgd."))


def has_apply_hook(rule: UpdateRule) -> bool:
    """Return whether `apply` differs from the default. In a rule that is not blockwise, it is an unrelated helper."""
    if isinstance(rule, diloco.DiLoCo) and type(rule).apply is diloco.DiLoCo.apply:
        return rule.merge_alpha is not None
    return is_blockwise(rule) and overrides(rule, "apply")


def check_streaming(rule: UpdateRule, overlaps: bool) -> None:
    """Raise `UserError` if the rule cannot run with `overlap_steps`, or else with `blocks`."""
    name = type(rule).__name__
    if overlaps and rule.gradient_needs_mix:
        raise UserError(f"rule {name}: {NO_OVERLAPPED_MIX_MESSAGE}")
    if not is_blockwise(rule):
        option = "overlap_steps" if overlaps else "blocks"
        raise UserError(
            f"got {option} with the update rule {name}, expected a rule whose class sets blockwise = True, to declare"
            f" that it can treat any slice of the weights as a model; or remove {option}"
        )


def accepts(rule: UpdateRule, hook: str, arguments: int) -> bool:
    """Return whether a hook can be called with this number of arguments."""
    try:
        signature(getattr(rule, hook)).bind(*range(arguments))
    except TypeError:
        return False
    return True


def _rule_class(given: Any) -> Any:
    target, _ = _resolve_rule(given)
    target = target.func if isinstance(target, functools.partial) else target
    return target if isinstance(target, type) else type(target)


def intended_method(given: Any) -> Method:
    """Return the exchange method that calls a rule's hooks."""
    if issubclass(_rule_class(given), PeerRule):
        return "p2p"
    return "gosgd" if has_merge_hook(given) else "matrix"


def has_merge_hook(given: Any) -> bool:
    """Return whether an update rule overrides `merge` to customize how GoSGD applies received weights.

    A method named `merge` that the rule's other methods call is taken to be an unrelated helper.
    """
    rule_class = _rule_class(given)
    if rule_class.merge is UpdateRule.merge or not inspect.isfunction(rule_class.merge):
        return False
    other_members = (member for base in rule_class.__mro__ for name, member in vars(base).items() if name != "merge")
    return not any(
        _uses_merge(inspect.unwrap(function).__code__) for function in other_members if inspect.isfunction(function)
    )


def _uses_merge(code: CodeType) -> bool:
    return "merge" in code.co_names or any(
        _uses_merge(constant) for constant in code.co_consts if isinstance(constant, CodeType)
    )


def _resolve_rule(spec: Any) -> tuple[Any, dict[str, Any]]:
    options = dict(spec) if isinstance(spec, Mapping) else {"name": spec}
    name = options.pop("name", None)
    target = import_object(name) if isinstance(name, str) and ":" in name else name
    unwrapped = target.func if isinstance(target, functools.partial) else target
    if not issubclass(unwrapped if isinstance(unwrapped, type) else type(unwrapped), UpdateRule):
        bundled = ", ".join(f"gosgd:{rule_name}" for rule_name in rules.__all__ if not rule_name.endswith("Rule"))
        raise UserError(
            f"rule: got the name {describe(name)}, expected 'module:Class' of a gosgd.UpdateRule, or one of {bundled}"
        )
    return target, options


def _check_method(rule: UpdateRule, method: Method) -> None:
    name = f"rule {type(rule).__name__}"
    if method != "p2p" and isinstance(rule, PeerRule):
        raise UserError(f"{name}: got a PeerRule with the method {method}, expected the method p2p")
    if method == "p2p" and not isinstance(rule, PeerRule):
        raise UserError(
            f"{name}: got an UpdateRule, expected a subclass of gosgd.PeerRule; or use the method"
            f" {intended_method(rule)}"
        )
    if method == "p2p" and (overrides(rule, "exchange") or has_merge_hook(rule)):
        raise UserError(
            f"{name}: got `exchange` or `merge`, which the method p2p never calls, expected `after_step` and"
            " `on_message`"
        )
    if method == "matrix" and has_merge_hook(rule):
        raise UserError(
            f"{name}: got `merge`, which the method matrix never calls, expected `exchange`; or use the method gosgd"
        )
    if method == "gosgd" and overrides(rule, "exchange"):
        raise UserError(
            f"{name}: got `exchange`, which the method gosgd never calls, expected `merge`; or use the method matrix"
        )
    if method != "matrix" and rule.gradient_needs_mix:
        raise UserError(f"{name}: {NO_MIX_MESSAGE}")


def _check_interface(rule: UpdateRule, method: Method) -> None:
    name = type(rule).__name__
    methods = [key for key, member in vars(type(rule)).items() if callable(member) and not key.startswith("_")]
    for hook in ("init", "gradient", *_METHOD_HOOKS[method], *(["apply"] if is_blockwise(rule) else [])):
        parameters = _HOOK_PARAMETERS[hook]
        misspelled = difflib.get_close_matches(hook, set(methods) - {hook}, cutoff=0.85)
        if misspelled and getattr(type(rule), hook) is getattr(PeerRule, hook):
            raise UserError(
                f"rule {name}: got the method `{misspelled[0]}`, which gosgd never calls, expected `{hook}`"
            )
        omits_mix = hook == "gradient" and accepts(rule, hook, len(parameters) - 1)
        if not omits_mix and not accepts(rule, hook, len(parameters)):
            actual_signature = signature(getattr(rule, hook))
            raise UserError(f"rule {name}: got {hook}{actual_signature}, expected {hook}({', '.join(parameters)})")
    for reserved in ("rank", "workers", "step", "lr", "shapes"):
        if hasattr(rule, reserved):  # gosgd would overwrite it, even if `rank` meant a low-rank compressor's rank
            raise UserError(
                f"rule {name}: got an attribute `{reserved}`, which is reserved for gosgd, expected another name"
            )


def check_matrix(rule: UpdateRule, move: Mix, first: Mix) -> None:
    """Raise `UserError` if the rule does not support this mixing matrix. `first` is the first round's matrix."""
    name = f"rule {type(rule).__name__}"
    if isinstance(move, PushSumMix):
        raise UserError(
            f"{name}: got a column-stochastic matrix, expected rows that sum to 1: update rules do not support push-sum"
        )
    if move.uses_center:
        raise UserError(
            f"{name}: update rules do not support a matrix with a central variable; use schedule: complete, and keep"
            " the server's variables in the rule's state"
        )
    if type(rule).exchange is diloco.DiLoCo.exchange:  # a subclass with its own `exchange` may support other graphs
        neighbours = np.bincount(move.messages[1], minlength=len(move.rows))[1:]
        diloco.check_neighbours(int(neighbours.min()), len(neighbours))
    if rule.needs_constant_matrix and not np.array_equal(move.matrix, first.matrix):
        raise UserError(
            f"{name}: got a mixing matrix that changes between rounds, expected a constant one such as ring or torus"
        )
