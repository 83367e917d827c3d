"""Update rules: the interface, and one file for each published algorithm."""

from gosgd.gossip.rules.ad_psgd import AdPsgd
from gosgd.gossip.rules.base import UpdateRule
from gosgd.gossip.rules.choco import ChocoSign, ChocoTopK
from gosgd.gossip.rules.diloco import DiLoCo
from gosgd.gossip.rules.fedprox import FedProx
from gosgd.gossip.rules.gradient_tracking import GradientTracking
from gosgd.gossip.rules.peer_rule import PeerRule
from gosgd.gossip.rules.scaffold import Scaffold

__all__ = [
    "AdPsgd",
    "ChocoSign",
    "ChocoTopK",
    "DiLoCo",
    "FedProx",
    "GradientTracking",
    "PeerRule",
    "Scaffold",
    "UpdateRule",
]
