"""What the options of `persyn`, `matrix` and `diloco` share: how compression and an update rule combine."""

import math
from typing import Any, Literal

from gosgd.gossip.compression.loading import NO_COMPRESSION, Compression
from gosgd.gossip.methods.method_config import CollectiveConfig, MethodConfig
from gosgd.gossip.rules import ChocoTopK, DiLoCo, FedProx, GradientTracking, Scaffold, UpdateRule
from gosgd.gossip.rules.choco import Choco
from gosgd.gossip.rules.diloco import MeanUpdate
from gosgd.gossip.rules.execution.loading import overrides
from gosgd.utils.errors import UserError

_STATE_COPIES = {DiLoCo: 2, Choco: 2, MeanUpdate: 1, FedProx: 1, GradientTracking: 2, Scaffold: 3}
COSTLY_SHARE = 0.1
"""If evaluations take more of a job's time, `evaluate: global` is advised."""


def could_evaluate_global_weights(options: MethodConfig) -> bool:
    return isinstance(options, OverlappingConfig) and options.has_global_weights() and options.evaluate == "mean"


def global_evaluation_advice(share: float) -> str:
    return (
        f"warning: evaluations take {share:.0%} of the time, and can send the whole model; set"
        " exchange.evaluate=global to evaluate the global weights, which all workers already have"
    )


def keeps_overwrites(rule: UpdateRule, compression: Compression | None) -> bool | None:
    """Return whether a rule keeps the weights that all workers overwrite in place, or None if that is not known."""
    if isinstance(rule, DiLoCo) and ((rule.outer_lr, rule.outer_momentum) != (1, 0) or rule.merge_alpha):
        return False
    if type(rule) in (DiLoCo, MeanUpdate):
        return compression is None or not compression.delays_updates
    if type(rule) is Scaffold:
        return rule.global_lr == 1
    return type(rule) in (UpdateRule, GradientTracking) or None


class OverlappingConfig(CollectiveConfig):
    """Base of the options of the synchronous methods that stream, overlap and compress.

    Attributes:
        evaluate: what is evaluated during training: the `mean` of the workers' weights, or the `global` weights of
            DiLoCo or compressed PerSyn, which need no transfer.
    """

    compress: Any = None
    evaluate: Literal["mean", "global"] = "mean"

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        return {"name": value} if key in ("rule", "compress") and isinstance(value, str) else value

    def update_rule(self) -> UpdateRule | None:
        """Return a new instance of the rule that the user has chosen."""
        return None

    def block_rule(self) -> UpdateRule | None:
        """Return the rule through which blocks are exchanged, or None if they are only multiplied by the matrix."""
        return self.update_rule() or (UpdateRule() if self.message_compression() else None)

    def message_compression(self) -> Compression | None:
        if self.compress in NO_COMPRESSION:
            return None
        try:
            return Compression(self.compress)
        except UserError as error:
            raise UserError(f"exchange.compress: {error}") from error

    def has_global_weights(self) -> bool:
        return type(self.block_rule()) in (DiLoCo, MeanUpdate)

    def evaluates_global_weights(self) -> bool:
        return self.evaluate == "global"

    def check_compression(self) -> None:
        """Raise `UserError` if the compressor does not suit what this method sends."""
        if self.evaluates_global_weights() and not self.has_global_weights():
            raise UserError(
                "exchange.evaluate: got global, expected mean, because only DiLoCo and persyn with compress keep global"
                " weights; remove evaluate"
            )
        compression, rule = self.message_compression(), self.block_rule()
        if compression is None or rule is None:
            return
        got = f"exchange.compress: got {compression.name}"
        if self.trace != "off":
            raise UserError(
                f"{got} with trace={self.trace}, expected only one of them: compressed messages cannot be replayed"
            )
        if not overrides(rule, "exchange"):
            compression.check_suits_weights("matrix")
        elif compression.sizer.has_range:
            raise UserError(
                f"{got}, which each worker decodes differently, expected a compressor for updates such as int4 or int2;"
                " modulo is for gosgd, and for matrix without a rule"
            )
        elif type(rule) in (FedProx, Scaffold):
            compression.check_suits_weights(type(rule).__name__)
        elif type(rule) is DiLoCo and rule.bits is not None:
            raise UserError(f"{got} with the rule's bits={rule.bits}, expected only one of them; remove bits")
        elif type(rule) is ChocoTopK and rule.fraction != ChocoTopK().fraction:
            raise UserError(f"{got}, which replaces the rule's fraction={rule.fraction}, expected only one of them")

    def copies(self, dimension: int) -> float:
        if self.block_rule() is None:
            return super().copies(dimension)
        return self.checkpointed_copies() + 2 / self._blocks_per_round()  # the rule's copy of a block, and its messages

    def checkpointed_copies(self) -> float:
        """Return a built-in rule's state, the error feedback and the blocks in flight, in model sizes."""
        if (rule := self.block_rule()) is None:
            return 0.0
        state = next((copies for owner, copies in _STATE_COPIES.items() if isinstance(rule, owner)), 0)
        has_error_feedback = self.message_compression() and overrides(rule, "exchange") and not isinstance(rule, Choco)
        blocks = self._blocks_per_round()
        in_flight = math.ceil(self.exchange_delay() * self.exchange_rate(1) * blocks)
        return state + bool(has_error_feedback) + in_flight / blocks
