"""Converts between `MethodTraits` and the legacy `Exchange` flags, such as `rejoins`, of releases up to 0.3.0."""

from __future__ import annotations

import copy
from collections.abc import Mapping

from gosgd.gossip.runtime.traits.base import MethodTraits, RejoiningTraits
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.runtime.traits.with_server import ParameterServerTraits

_TRAITS_BY_FLAG = {
    "collective": LockstepTraits,
    "has_server": ParameterServerTraits,
    "gossips": GossipTraits,
    "rejoins": RejoiningTraits,
}
"""The `MethodTraits` subclass implied by each legacy boolean attribute of `Exchange`. The first true one wins."""
_TRAIT_ATTRIBUTES = ("has_mass", "shards", "averages_published")


def legacy_flags(kind: MethodTraits) -> dict[str, bool]:
    """Express `MethodTraits` as the boolean `Exchange` attributes that releases up to 0.3.0 used instead."""
    return {
        "collective": isinstance(kind, LockstepTraits),
        "has_server": kind.servers > 0,
        "gossips": kind.pushes,
        "rejoins": kind.rejoins,
        **{name: getattr(kind, name) for name in _TRAIT_ATTRIBUTES},
    }


def with_flags(kind: MethodTraits, flags: Mapping[str, bool]) -> MethodTraits:
    """Return a copy of `kind` adjusted for an old-style `Exchange` subclass that sets flags such as `has_server`."""
    inherited = legacy_flags(kind)
    if any(flags[name] != inherited[name] for name in _TRAITS_BY_FLAG):
        kind = next((traits_class for name, traits_class in _TRAITS_BY_FLAG.items() if flags[name]), MethodTraits)()
    kind = copy.copy(kind)
    for name in _TRAIT_ATTRIBUTES:
        setattr(kind, name, flags[name])
    return kind
