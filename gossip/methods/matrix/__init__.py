"""Synchronous gossip with any mixing matrix (D-PSGD and SGP)."""

from gosgd.gossip.methods.matrix.exchange import MatrixExchange as MatrixExchange
