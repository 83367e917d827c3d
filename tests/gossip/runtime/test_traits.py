"""Method traits stay compatible with the flags and classes of earlier releases."""

import pytest
from torch import nn

import gosgd
from gosgd.gossip.runtime.legacy import CollectiveCoordination, Coordination, GossipCoordination, Supervision
from gosgd.gossip.runtime.traits.base import Failure, MethodTraits, Reaction, RejoiningTraits
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits
from gosgd.gossip.runtime.traits.with_server import ParameterServerTraits

FLAGS = ("collective", "rejoins", "has_server", "gossips", "has_mass", "shards", "averages_published")


@pytest.mark.parametrize(
    ("name", "options", "flags"),
    [
        ("none", {}, "averages_published"),
        ("fully_sync", {}, "collective shards"),
        ("persyn", {"tau": 2}, "collective shards averages_published"),
        ("easgd", {"tau": 2}, "collective shards"),
        ("easgd", {"tau": 2, "mode": "async"}, "rejoins has_server"),
        ("downpour", {}, "rejoins has_server"),
        ("gosgd", {}, "rejoins gossips has_mass shards averages_published"),
        ("async_diloco", {}, "rejoins gossips shards averages_published"),
    ],
)
def test_builtin_methods_keep_values_of_legacy_capability_flags(name, options, flags):
    method = gosgd.gossip.METHODS.get(name)
    method = method.variant(method.Options.of(**options))
    assert [flag for flag in FLAGS if getattr(method, flag)] == flags.split()


@pytest.mark.parametrize(
    ("flags", "traits_class"),
    [
        ({}, MethodTraits),
        ({"rejoins": True}, RejoiningTraits),
        ({"rejoins": True, "gossips": True, "has_mass": True}, GossipTraits),
        ({"rejoins": True, "has_server": True}, ParameterServerTraits),
        ({"collective": True, "shards": True}, LockstepTraits),
    ],
)
def test_capabilities_of_custom_method_are_derived_from_its_legacy_class_flags(flags, traits_class):
    method = type("Own", (gosgd.NoExchange,), flags)
    found = method.traits_for("own", method.Options())
    assert (type(found), found.method) == (traits_class, "own")
    assert (found.has_mass, found.shards) == ("has_mass" in flags, "shards" in flags)
    assert type(gosgd.NoExchange.traits) is MethodTraits


def test_custom_method_can_override_resume_and_failure_policy_through_legacy_hooks():
    class NeverResumes(Coordination):
        def reads_checkpoint(self, resume, restarted):
            return self._exchange.me.rank > 0

    class Finishes(Supervision):
        def react(self, failure):
            return Reaction.FINISH

    class Own(gosgd.NoExchange):
        @classmethod
        def supervision(cls, name, options):
            return Finishes(name)

        def _coordination(self):
            return NeverResumes(self)

    assert Own.traits_for("own", Own.Options()).react(Failure(False, True, False, False)) is Reaction.FINISH
    with Own(nn.Linear(2, 2)) as exchange:
        assert not exchange.traits.reads_checkpoint(True, True)
        assert CollectiveCoordination(exchange, equal_weights=True).resume_together == 1
        exchange.step()


class AlwaysResumes(GossipTraits):
    def reads_checkpoint(self, resume, restarted):
        return self._exchange.me.rank == 0


@pytest.mark.parametrize("name", ["traits", "kind"])
def test_subclass_sets_its_traits_under_either_name(name):
    declared = AlwaysResumes(shards=True)
    method = type("Child", (type("Own", (gosgd.NoExchange,), {name: declared}),), {})
    assert method.traits is method.kind is declared
    assert (method.gossips, method.shards, method.collective) == (True, True, False)
    for find in (method.traits_for, method.supervision):
        assert type(find("own", method.Options())) is AlwaysResumes
    with method(nn.Linear(2, 2)) as exchange:
        assert exchange.kind is declared
        assert exchange.coordination is exchange.traits
        assert exchange.traits.reads_checkpoint(False, False)
        assert "recoveries" in exchange.stats()


def test_kind_can_be_assigned_after_the_class_statement():
    method = type("Own", (gosgd.NoExchange,), {})
    method.kind = AlwaysResumes()
    assert type(method.traits_for("own", method.Options())) is AlwaysResumes
    assert type(gosgd.NoExchange.traits) is MethodTraits


def test_override_of_supervision_in_a_mixin_extends_the_traits_for_of_the_base_class():
    class Renames:
        @classmethod
        def supervision(cls, name, options):
            return super().supervision(name.upper(), options)

    class Own(Renames, gosgd.Downpour):
        pass

    found = Own.traits_for("own", Own.Options(server_loss="stop"))
    assert (found.method, found.restarts_server) == ("OWN", False)


def test_legacy_coordination_object_does_not_hide_what_the_method_declares():
    class Own(gosgd.GoSGD):
        def _coordination(self):
            return GossipCoordination(self)

    with Own(nn.Linear(2, 2)) as exchange:
        assert type(exchange.traits) is GossipCoordination
        assert exchange.traits.has_mass
