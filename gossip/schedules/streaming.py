"""`exchange.blocks`: which part of the weights a synchronous method exchanges at which step.

A round exchanges each of the N blocks once, with the same matrix. The last block is due at the step at which the whole
model would be, and block b is due floor((N - 1 - b) floor(tau) / N) steps earlier. This number is the block's *lead*.
"""

from dataclasses import replace
from fractions import Fraction

from gosgd.gossip.communication_matrices import SyncMixing

MAX_BLOCKS = 1024
_ALIGNMENT = 64
_MIN_ALIGNED_NUMEL = 2**16
"""GPU kernels are faster on aligned memory, but aligning small blocks would make their sizes unequal."""


def blocks_by_lead(dimension: int, blocks: int, rate: Fraction | float) -> dict[int, slice]:
    """Return the elements of each block by its lead, in sending order. Blocks with the same lead are joined."""
    period = int(1 // rate) if rate else 0
    alignment = _ALIGNMENT if dimension >= blocks * _MIN_ALIGNED_NUMEL else 1
    bounds = [dimension * block // blocks // alignment * alignment for block in range(blocks)] + [dimension]
    slices: dict[int, slice] = {}
    for block in range(blocks):
        lead = (blocks - 1 - block) * period // blocks
        slices[lead] = slice(slices[lead].start if lead in slices else bounds[block], bounds[block + 1])
    return {lead: elements for lead, elements in slices.items() if elements.start < elements.stop}


def block_rules(rule: SyncMixing, dimension: int) -> list[tuple[slice, SyncMixing]]:
    """Return the elements of each block, and the rule that they follow as a model of their own."""
    if rule.blocks == 1:
        return [(slice(0, dimension), rule)]

    def earlier_by(lead: int) -> SyncMixing:
        move = (lambda step: rule.move(step + lead)) if callable(rule.move) else rule.move
        return replace(rule, move=move, offset=rule.offset + lead, blocks=1)

    return [(block, earlier_by(lead)) for lead, block in blocks_by_lead(dimension, rule.blocks, rule.rate).items()]
