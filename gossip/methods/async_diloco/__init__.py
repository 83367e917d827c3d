"""Asynchronous DiLoCo: workers broadcast compressed pseudo-gradients without waiting."""

from gosgd.gossip.methods.async_diloco.exchange import AsyncDiLoCo as AsyncDiLoCo
