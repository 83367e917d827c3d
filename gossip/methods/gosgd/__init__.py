"""GoSGD: asynchronous push-sum gossip. The method is in algorithm.py, and exchange.py connects it to training."""

from gosgd.gossip.methods.gosgd.exchange import GoSGD as GoSGD
