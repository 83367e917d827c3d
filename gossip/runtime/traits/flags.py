"""The names that earlier releases had for `Exchange.traits`, and the flags, such as `rejoins`, that preceded them."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Mapping
from typing import Any, ClassVar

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
_DECLARED = (
    *_TRAIT_ATTRIBUTES,
    *("steps_together", "divides_batches", "pushes", "rejoins", "servers", "has_center", "saves_pending_updates"),
)
"""The attributes that describe the method, which a worker's legacy `coordination` object does not have to repeat."""


def legacy_flags(traits: MethodTraits) -> dict[str, bool]:
    """Express `MethodTraits` as the boolean `Exchange` attributes that releases up to 0.3.0 used instead."""
    return {
        "collective": isinstance(traits, LockstepTraits),
        "has_server": traits.servers > 0,
        "gossips": traits.pushes,
        "rejoins": traits.rejoins,
        **{name: getattr(traits, name) for name in _TRAIT_ATTRIBUTES},
    }


def with_flags(traits: MethodTraits, flags: Mapping[str, bool]) -> MethodTraits:
    """Return a copy of `traits` adjusted for an old-style `Exchange` subclass that sets flags such as `has_server`."""
    inherited = legacy_flags(traits)
    if any(flags[name] != inherited[name] for name in _TRAITS_BY_FLAG):
        traits = next((traits_class for name, traits_class in _TRAITS_BY_FLAG.items() if flags[name]), MethodTraits)()
    traits = copy.copy(traits)
    for name in _TRAIT_ATTRIBUTES:
        setattr(traits, name, flags[name])
    return traits


class _ReadsKind:
    """Makes a class's `traits` and `kind` one value, even if a program assigns `kind` after the class statement."""

    def __get__(self, exchange: Any, method: Any) -> Any:
        return (method if exchange is None else exchange).kind


class LegacyTraitNames:
    """Base of `Exchange` that lets programs read, set and override a method's traits under their released names.

    `kind` is `traits` of the class, `coordination` is `traits` of an instance, and `supervision` is `traits_for`.
    """

    traits: MethodTraits
    kind: ClassVar[MethodTraits]
    collective: ClassVar[bool]  # `__init_subclass__` sets this and the other `legacy_flags`

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        # The nearest override gets both names, so `super()` finds it under either.
        names = ("traits_for", "supervision")
        override = next(vars(base)[name] for base in cls.__mro__ for name in names if name in vars(base))
        for name in names:
            if inspect.getattr_static(cls, name, None) is not override:
                setattr(cls, name, override)
        if not isinstance(inspect.getattr_static(cls, "traits"), _ReadsKind):
            cls.kind, cls.traits = cls.traits, _ReadsKind()  # type: ignore[assignment]
        if "kind" not in vars(cls):
            flags = {name: getattr(cls, name) for name in legacy_flags(cls.kind)}
            if flags == legacy_flags(cls.kind):
                return
            cls.kind = with_flags(cls.kind, flags)
        for name, value in legacy_flags(cls.kind).items():
            setattr(cls, name, value)

    @property
    def coordination(self) -> MethodTraits:
        return self.traits

    @coordination.setter
    def coordination(self, traits: MethodTraits) -> None:
        vars(traits).update({name: getattr(self.kind, name) for name in _DECLARED})
        self.traits = traits

    def _coordination(self: Any) -> Any:
        return self.kind.of_worker(self)

    def _bind_traits(self) -> None:
        """Set this instance's `traits` to `traits.of_worker(self)`, unless a subclass overrides `_coordination`."""
        self.coordination = self._coordination()
