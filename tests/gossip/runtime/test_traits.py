"""A custom method declares how its workers start, resume and recover through `traits`."""

from torch import nn

import gosgd
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.runtime.traits.peers import GossipTraits


class AlwaysResumes(GossipTraits):
    def reads_checkpoint(self, resume, restarted):
        return self._exchange.me.rank == 0


def test_the_launcher_and_the_worker_get_the_traits_of_a_subclass():
    method = type("Child", (type("Own", (gosgd.NoExchange,), {"traits": AlwaysResumes(shards=True)}),), {})
    found = method.traits_for("own", method.Options())
    assert (type(found), found.method, found.shards) == (AlwaysResumes, "own", True)
    with method(nn.Linear(2, 2)) as exchange:
        assert exchange.traits.reads_checkpoint(False, False)
        assert "recoveries" in exchange.stats()
    assert type(gosgd.NoExchange.traits) is MethodTraits
