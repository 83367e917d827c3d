"""Builds the combinations of method and communication rate that `gosgd consensus` compares."""

import argparse
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import Field

from gosgd.configs.yaml_document import parse
from gosgd.gossip.communication_matrices import Average, PeerMixing, Schedule, messages
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.base import implementation
from gosgd.gossip.methods.custom_code import custom_class, describe_unmodelled_code
from gosgd.gossip.methods.diloco import DiLoCoConfig
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, INITIAL_RHO
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.method_comparison import Variant, variants
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.p2p.options import PeerToPeerConfig
from gosgd.gossip.rules.execution.loading import intended_method, is_rule_spec
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.schedules import sources
from gosgd.gossip.schedules.graphs import GRAPH_NAMES
from gosgd.launch.experiments.consensus.host_traffic import messages_between_hosts
from gosgd.utils.errors import UserError, suggestion


class PairwiseConfig(MethodConfig):
    """Symmetric gossip: two workers take their mean (Boyd et al. 2006). A reference for simulations only.

    Attributes:
        rho: probability that a worker starts an exchange after its local step.
    """

    method: Literal["pairwise"] = "pairwise"
    rho: float = Field(default=0.1, ge=0, le=1)

    def exchanges(self, workers: int) -> Schedule:
        """Each worker averages its weights with a random peer, with probability `rho`."""
        rule = PeerMixing("a mean of workers 1 and 2", lambda worker, peer: Average([worker, peer]), self.rho)
        return [rule] if workers > 1 else []

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"rho": rate}


@dataclass(frozen=True)
class Case:
    """One row of the `gosgd consensus` comparison: a communication method, such as GoSGD, at a given rate."""

    method: str  # name given on the command line
    live: str | None  # method name to pass to `gossip.build` in real workers; None if it can only be simulated
    rho: float | None  # exchanges per worker and step; None if the method has no adjustable rate
    config: MethodConfig
    messages: float | None  # expected model copies sent per worker and step; None if user-defined code decides that
    custom_code: str = ""  # name of a custom class that cannot be simulated and must run on real processes
    between_hosts: float | None = None  # the part of `messages` that leaves a host; None without `--hosts`

    def note(self) -> str:
        """Return a table footnote that says whether user-defined code was run or simulated; "" if there is none."""
        if self.custom_code:
            return f"{self.custom_code} was executed on real worker processes, in one run with a learning rate of 1"
        if self.live and (custom_cls := custom_class(METHODS.get(self.live))):
            return (
                f"level and theory follow the schedule that {custom_cls.__name__} declares; only --real runs its code"
            )
        return ""

    def method_traits(self) -> MethodTraits:
        assert self.live is not None
        return implementation(METHODS.get(self.live), self.config).traits.for_job(self.method, self.config)


def build_cases(args: argparse.Namespace) -> list[Case]:
    """Return one case per requested method and communication rate. Raise `UserError` for invalid arguments."""
    names = _split_list(args.methods, "--methods", "gosgd,persyn")
    rates = {rate_text: _parse_rate(rate_text) for rate_text in _split_list(args.rhos, "--rhos", "0.01,0.1,0.4")}
    methods = _apply_options({name: _resolve_variant(name) for name in names}, args.option, args.workers)
    all_cases = []
    for name, variant in methods.items():
        alpha_option = {"alpha": args.alpha} if _has_elastic_alpha(variant.config) else {}
        # Turn off GoSGD's `compensate` option, which the simulator lacks, so that real and simulated runs match.
        no_compensation = {"compensate": False} if "compensate" in variant.config.model_fields else {}
        for rate_text, rho in rates.items() if variant.config.at_rate(1.0) else [("", None)]:
            auto_options = variant.config.automatic() if rate_text == AUTO else {}
            try:
                config = variant.at(rho or 0.0, **alpha_option, **no_compensation, **auto_options).with_seed(args.seed)
            except ZeroDivisionError:
                raise UserError(
                    f"got --rhos {rho:g} for a method that communicates every round(1/rho) steps ({name}),"
                    " expected a rate above 0"
                ) from None
            config.check(args.workers)
            custom_code = describe_unmodelled_code(METHODS.get(variant.method), config) if variant.method else ""
            if not custom_code and isinstance(config, GoSGDConfig) and (compression := config.message_compression()):
                custom_code = f"the compressor {compression.name}"
            message_rate = None if custom_code else messages(config.exchanges(args.workers), args.workers)
            remote = (
                messages_between_hosts(config, args.workers, args.hosts) if args.hosts and not custom_code else None
            )
            all_cases.append(Case(name, variant.method, rho, config, message_rate, custom_code, remote))
    if args.alpha is not None and not any(_has_elastic_alpha(type(case.config)) for case in all_cases):
        raise UserError(
            f"--alpha {args.alpha:g} applies only to easgd, but --methods has {', '.join(names)}; add easgd or remove"
            " --alpha"
        )
    return all_cases


def _has_elastic_alpha(config: type[MethodConfig]) -> bool:
    return "alpha" in config.model_fields and config is not DiLoCoConfig


def _resolve_variant(name: str) -> Variant:
    built_ins = {
        **variants(),
        "diloco": Variant("diloco", DiLoCoConfig, {}),
        "p2p": Variant("p2p", PeerToPeerConfig, {}),
        "pairwise": Variant(None, PairwiseConfig, {}),
    }
    if name in built_ins:
        return built_ins[name]
    if is_rule_spec(name):
        raise UserError(
            f"--methods: {name} is an update rule; give gosgd, p2p or a topology such as ring in --methods, and add"
            f" --option rule={name}"
        )
    if sources.is_topology_name(name):
        return Variant("matrix", MatrixConfig, {"schedule": name})
    if ":" in name:
        return Variant(name, METHODS.get(name).Options, {})
    raise UserError(
        f"--methods: got unknown method {name!r}, expected some of {', '.join([*built_ins, *GRAPH_NAMES])}, a .npy or"
        f" .csv file or package.module:name{suggestion(name, [*built_ins, *GRAPH_NAMES])}"
    )


def _apply_options(methods: dict[str, Variant], options: list[str], workers: int) -> dict[str, Variant]:
    """Apply each `--option KEY=VALUE` to the methods. Several values of one option give one copy each."""
    topologies = {
        name: sources.resolve_topology(name, workers)
        for name, variant in methods.items()
        if variant.config is MatrixConfig
    }
    swept_values: dict[str, list[Any]] = {"rule": [], "overlap_steps": [], "blocks": [], "compress": []}
    graph_values: dict[str, list[Any]] = defaultdict(list)
    for option in options:
        key, separator, text = option.partition("=")
        if separator and key == "schedule" and "p2p" in methods:
            graph_values[key].append(text)
            continue
        if not separator or key in ("method", "schedule", "tau", "trace"):
            raise UserError(
                f"--option: got {option}, expected KEY=VALUE with a key other than method, schedule, trace or tau"
                " (--rhos sets tau)"
            )
        value = parse(text, lambda _: "--option", (key,)).data
        accepting_variants = [name for name, topology in topologies.items() if sources.takes_option(topology, key)]
        is_method_option = key in swept_values and any(
            key in variant.config.model_fields for variant in methods.values()
        )
        if is_method_option and (not accepting_variants or is_rule_spec(value)):
            swept_values[key].append(value)
            continue
        if not accepting_variants and key in swept_values:
            raise UserError(
                f"--option {key}: got --methods {','.join(methods)}, expected {'gosgd' if key == 'rule' else 'persyn'}"
                " or a topology such as ring; add one of them, or remove the option"
            )
        if not accepting_variants:
            raise UserError(
                f"--option: no function in --methods has the parameter {key}; options are passed to custom topology"
                " functions, and a built-in topology such as ring accepts only overlap_steps=N, blocks=N,"
                " compress=NAME, rule=module:Class or 'rule={name: module:Class, option: value}'"
            )
        graph_values[key].append(value)
    for key, values in graph_values.items():
        methods = _expand_topologies(methods, key, values)
    for key, values in swept_values.items():
        methods = _expand_variants(methods, key, values)
    return methods


def _expand_topologies(methods: dict[str, Variant], key: str, values: list[Any]) -> dict[str, Variant]:
    """Replace each topology function that has the parameter `key`, or p2p for `schedule`, with one copy per value."""
    expanded_methods = {}
    for name, variant in methods.items():
        if key == "schedule":
            applies = variant.config is PeerToPeerConfig
        else:
            applies = variant.config is MatrixConfig and sources.takes_option(variant.options["schedule"], key)
        if applies:
            for value in values:
                label = f"{name}+{key}={value}" if len(values) > 1 else name
                expanded_methods[label] = variant._replace(options={**variant.options, key: value})
        else:
            expanded_methods[name] = variant
    return expanded_methods


def _expand_variants(methods: dict[str, Variant], key: str, values: list[Any]) -> dict[str, Variant]:
    """Replace each method that accepts the option `key` with one copy per value."""
    expanded_methods = {}
    for name, variant in methods.items():
        applicable_values = [
            value for value in values if value is None or name in _variants_accepting(methods, key, value)
        ]
        for value in applicable_values or [None]:
            if value is None:
                expanded_methods[name] = variant
            else:
                label = _rule_label(value) if key == "rule" else f"{key}={value}"
                expanded_methods[f"{name}+{label}"] = variant._replace(options={**variant.options, key: value})
    return expanded_methods


def _variants_accepting(methods: dict[str, Variant], key: str, value: Any) -> list[str]:
    """Return the names of the methods to which `--option key=value` applies."""
    method_names = [name for name, variant in methods.items() if key in variant.config.model_fields]
    if key != "rule":
        return method_names
    preferred_config = METHODS.config(intended_method(value))
    return [name for name in method_names if methods[name].config is preferred_config] or method_names


def _rule_label(rule: Any) -> str:
    """Format an update rule for the results table, as `name key=value ...`."""
    options = dict(rule) if isinstance(rule, dict) else {"name": rule}
    return " ".join([str(options.pop("name", "")), *(f"{key}={value}" for key, value in options.items())])


def _split_list(text: str, option: str, example: str) -> list[str]:
    items = [item.strip() for item in text.split(",")]
    if not all(items):
        raise UserError(f"{option}: got {text!r}, expected a list such as {example}")
    return list(dict.fromkeys(items))


def _parse_rate(rate_text: str) -> float:
    """Parse a communication rate between 0 and 1. For `auto` (an adaptive rate), return its starting value."""
    if rate_text == AUTO:
        return INITIAL_RHO
    try:
        rate = float(rate_text)
    except ValueError:
        rate = math.nan
    if not 0 <= rate <= 1:
        raise UserError(f"--rhos: got {rate_text}, expected numbers from 0 to 1 such as 0.01,0.1,0.4, or auto")
    return rate
