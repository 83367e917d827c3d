"""Synchronous data parallelism with load balancing and fault tolerance."""

from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync as BalancedSync
from gosgd.gossip.methods.balanced_sync.exchange import Part as Part
