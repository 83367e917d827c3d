"""What a custom method inherits, and how its `traits` choose how its workers start, resume and recover."""

from functools import cached_property
from types import FunctionType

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


def test_the_author_of_a_method_faces_at_most_25_methods():
    members = {name: member for base in gosgd.Exchange.__mro__[:-1] for name, member in vars(base).items()}
    kinds = FunctionType | property | cached_property | classmethod | staticmethod
    methods = [name for name, member in members.items() if isinstance(member, kinds) and "annotate" not in name]
    assert "step" in methods and len(methods) <= 25


def test_an_asynchronous_method_without_a_state_of_its_own_resumes_at_the_step_of_the_job():
    with Child(nn.Linear(2, 2)) as first:
        for _ in range(7):
            first.step()
        state = first.state_dict()
    with Child(nn.Linear(2, 2)) as resumed:
        resumed.load_state_dict(state)
        resumed.start(3)  # a slow worker's own count
        assert resumed.counter.job_step == 7
