"""Method traits stay compatible with the flags and classes of earlier releases."""

import pytest
from torch import nn

import gosgd
from gosgd.gossip.runtime.legacy import CollectiveCoordination, Coordination, Supervision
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
    ("flags", "kind"),
    [
        ({}, MethodTraits),
        ({"rejoins": True}, RejoiningTraits),
        ({"rejoins": True, "gossips": True, "has_mass": True}, GossipTraits),
        ({"rejoins": True, "has_server": True}, ParameterServerTraits),
        ({"collective": True, "shards": True}, LockstepTraits),
    ],
)
def test_capabilities_of_custom_method_are_derived_from_its_legacy_class_flags(flags, kind):
    method = type("Own", (gosgd.NoExchange,), flags)
    found = method.supervision("own", method.Options())
    assert (type(found), found.method) == (kind, "own")
    assert (found.has_mass, found.shards) == ("has_mass" in flags, "shards" in flags)
    assert type(gosgd.NoExchange.kind) is MethodTraits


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

    assert Own.supervision("own", Own.Options()).react(Failure(False, True, False, False)) is Reaction.FINISH
    with Own(nn.Linear(2, 2)) as exchange:
        assert not exchange.coordination.reads_checkpoint(True, True)
        assert CollectiveCoordination(exchange, equal_weights=True).resume_together == 1
        exchange.step()
