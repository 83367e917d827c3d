"""A custom method declares how its workers start, resume and recover through `traits`."""

from torch import nn

import gosgd
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits


class Child(type("Own", (gosgd.NoExchange,), {"traits": GossipTraits(shards=True)})):
    pass


def test_the_launcher_and_the_worker_get_the_traits_of_a_subclass():
    found = gosgd.METHODS.traits(f"{__name__}:Child", Child.Options())
    assert (type(found), found.method, found.shards) == (GossipTraits, f"{__name__}:Child", True)
    with Child(nn.Linear(2, 2)) as exchange:
        assert not exchange.resumption.reads_checkpoint(resume=False, restarted=True)
        assert "recoveries" in exchange.stats()
    assert type(gosgd.NoExchange.traits) is MethodTraits
    with gosgd.NoExchange(nn.Linear(2, 2)) as exchange:
        assert exchange.resumption.reads_checkpoint(resume=False, restarted=True)
