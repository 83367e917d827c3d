"""Warnings about settings that suit training from scratch, but harm pretrained weights."""

from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.rules.choco import Choco


def fine_tuning_warnings(exchange: MethodConfig) -> list[str]:
    rule = exchange.update_rule() if isinstance(exchange, MatrixConfig) else None
    if not isinstance(rule, Choco) or rule.start != "zero":
        return []
    return [
        f"{type(rule).__name__} starts its public copy at zero, so the error of compressing the pretrained weights"
        " can drive the workers apart; add `start: weights` to the options in exchange.rule"
    ]
