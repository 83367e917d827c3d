"""Shows 16-bit parameters to a rule in float32, as mixed-precision training does for an optimizer.

Error feedback delivers an update in many small parts. Rounding the weights after each would lose most of them.
"""

from torch import Tensor

from gosgd.gossip.rules.base import UpdateRule
from gosgd.gossip.rules.execution.loading import overrides
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_means import summation_dtype


def uses_master_weights(rule: UpdateRule, is_compressed: bool, flat: FlatParameters) -> bool:
    has_error_feedback = rule.needs_master_weights or (is_compressed and overrides(rule, "exchange"))
    return has_error_feedback and any(parameter.element_size() == 2 for parameter in flat.parameters)


class MasterWeights(ParameterVectors):
    """The weights are the parameters plus a `remainder`, which holds what their dtype has rounded off."""

    def __init__(self, flat: FlatParameters, block: slice) -> None:
        super().__init__(flat, block)
        self.remainder = flat.vector.new_zeros(self.size, dtype=summation_dtype(flat.vector.dtype))

    def weights(self) -> Tensor:
        return super().weights() + self.remainder

    def gradient(self) -> Tensor:
        return super().gradient().to(self.remainder.dtype)

    def set_weights(self, vector: Tensor) -> None:
        super().set_weights(vector)
        self.remainder.copy_(vector).sub_(super().weights())

    def add_to_weights(self, vector: Tensor) -> None:
        self.set_weights(self.weights().add_(vector))
