"""Chooses the exchange method for a user's script, and validates the method's options."""

from collections.abc import Mapping
from typing import Any

from gosgd.extras.run.config import BALANCED, Script, ScriptOptions
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.launch.jobs.imported_modules import uses_gosgd
from gosgd.utils.errors import UserError

GOSSIP = "gosgd"
_BALANCED_ONLY_OPTIONS = BalancedSyncConfig.model_fields.keys() - MethodConfig.model_fields.keys()


def method_of(exchange: Mapping[str, Any]) -> str:
    """Return the method of a stored or running job. Up to gosgd 0.3.0, the key was omitted for gossip."""
    return str(exchange.get("method", GOSSIP))


def with_method(options: ScriptOptions, script: Script, listens: bool, of_run: str | None) -> ScriptOptions:
    """Return `options` with the exchange method filled in, unless the user has specified one.

    Args:
        listens: whether the command has `--listen`.
        of_run: the method of the run that the command resumes or joins, if there is one.
    """
    given = options.exchange
    if "method" in given:
        return options
    has_gossip_option = bool(given.keys() - _BALANCED_ONLY_OPTIONS) or options.steps == "by-speed"
    if of_run is not None:
        method = of_run
    elif has_gossip_option or (listens and not given) or uses_gosgd(script):
        method = GOSSIP
    else:
        method = BALANCED
    return options.model_copy(update={"exchange": {"method": method, **given}})


def script_method_traits(options: ScriptOptions) -> MethodTraits:
    """Validate a script's exchange method and options, and return the traits that tell how to supervise its workers."""
    name = method_of(options.exchange)
    given = {key: value for key, value in options.exchange.items() if key != "method"}
    if name == BALANCED:
        _check_balanced(given, options.steps)
    elif options.wait_for_restart_s is not None:
        raise UserError(
            f"got --wait-for-restart with the method {name}, whose workers do not wait for each other; remove"
            f" --wait-for-restart, or add --exchange method={BALANCED}"
        )
    try:
        method = METHODS.get(name)
        if "split" in given and "split" not in method.Options.model_fields:
            raise UserError(
                f"the option split applies only to {BALANCED}, but the method is {name}; remove it, or add --exchange"
                f" method={BALANCED}"
            )
        checked = method.Options.of(**given)
        if checked.local_patterns():
            raise UserError(
                "gosgd run does not support the option `local`, because it does not checkpoint personalized layers;"
                " use gosgd train, or gosgd.attach under torchrun"
            )
        if isinstance(checked, BalancedSyncConfig):
            _check_ratio(checked, options)
        else:
            checked.check(options.workers)
    except UserError as error:
        raise UserError(f"--exchange: {error}") from None
    if not method.traits.pushes and name != BALANCED:
        raise UserError(
            f"--exchange: gosgd run does not support method={name}, whose workers depend on each other or on a server;"
            f" choose {BALANCED}, {METHODS.listed(lambda traits: traits.pushes)}, or use gosgd.attach(model, optimizer,"
            f" method={name!r}) under torchrun"
        )
    return method.traits.for_job(name, checked)


def _check_balanced(given: Mapping[str, Any], steps: str) -> None:
    for key in given:
        if key != "split":
            other = "" if key in _BALANCED_ONLY_OPTIONS else f"; for gossip add --exchange method={GOSSIP}"
            raise UserError(f"--exchange: {BALANCED} accepts only the option split for scripts, got {key}{other}")
    if steps == "by-speed":
        raise UserError(
            f"got --steps by-speed with {BALANCED}, which is synchronous, so all workers take the same number of steps;"
            f" remove --steps by-speed, or add --exchange method={GOSSIP}"
        )
    if steps == "equal" and given.get("split", "equal") != "equal":
        raise UserError(
            f"--steps equal conflicts with split={given['split']}, because it means split=equal for {BALANCED}; remove"
            " one of the two"
        )


def _check_ratio(checked: BalancedSyncConfig, options: ScriptOptions) -> None:
    """Check that a `split` list has one number per rank. With `--group-size`, each worker has several ranks."""
    ranks = options.workers * options.group_size
    if isinstance(checked.split, list) and (len(checked.split) != ranks or not any(checked.split)):
        raise UserError(
            f"got split={options.exchange['split']}, expected auto, equal, or a list with one number for each rank, not"
            f" all 0; the job begins with world size {ranks}"
        )
