"""Exchange methods, one file or package each. Importing this package registers the methods of all its modules."""

from importlib import import_module
from pkgutil import iter_modules

from gosgd.gossip.methods.async_diloco import AsyncDiLoCo
from gosgd.gossip.methods.balanced_sync import BalancedSync
from gosgd.gossip.methods.base import METHODS, Exchange
from gosgd.gossip.methods.diloco import StreamingDiLoCo
from gosgd.gossip.methods.downpour import Downpour
from gosgd.gossip.methods.easgd import EASGD
from gosgd.gossip.methods.fully_sync import FullySync
from gosgd.gossip.methods.gosgd import GoSGD
from gosgd.gossip.methods.matrix import MatrixExchange
from gosgd.gossip.methods.none import NoExchange
from gosgd.gossip.methods.p2p import PeerToPeer
from gosgd.gossip.methods.persyn import PerSyn

__all__ = [
    "EASGD",
    "METHODS",
    "AsyncDiLoCo",
    "BalancedSync",
    "Downpour",
    "Exchange",
    "FullySync",
    "GoSGD",
    "MatrixExchange",
    "NoExchange",
    "PeerToPeer",
    "PerSyn",
    "StreamingDiLoCo",
]

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
