"""Options of `p2p`, and the neighbours and buffer sizes derived from them."""

import math
import os
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field, field_validator

from gosgd.gossip.communication_matrices import Average, PeerMixing, Schedule
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.rules import PeerRule
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE, create_rule
from gosgd.gossip.schedules import mixing, sources
from gosgd.gossip.schedules.graphs import GRAPH_NAMES
from gosgd.utils.errors import UserError

MESSAGE_BUFFERS = 8
"""The number of unread fragments per peer, and of a worker's initial send buffers."""
_BUFFERS_PER_MODEL = 4
"""With this many fragments per model, a request and a reply to the same peer can both leave at once."""
HEADER_ROOM = 4096
_SMALL_MODEL_BYTES = 1 << 20
_CHECKED_GRAPHS = 200


def slot_bytes(weight_bytes: int) -> int:
    """Return the size of a message buffer. A small model fits in one."""
    payload_bytes = max(weight_bytes / _BUFFERS_PER_MODEL, min(weight_bytes, _SMALL_MODEL_BYTES))
    return (math.ceil(payload_bytes / HEADER_ROOM) + 1) * HEADER_ROOM


class PeerToPeerConfig(MethodConfig):
    """Options of `p2p`: an asynchronous algorithm that sends its own messages, by default AD-PSGD.

    Attributes:
        rule: a `PeerRule`, as `module:Class` or as `{name: module:Class, ...}` with its options; in Python also a class
            or an instance.
        schedule: a topology that does not change over time, in any form that `matrix` accepts. Only its edges are used.
        tau: local steps between two calls of the rule's `after_step`.
        start_timeout_s: seconds to wait for the other workers to start.
    """

    method: Literal["p2p"] = "p2p"
    rule: Any = "gosgd:AdPsgd"
    schedule: Any = "complete"
    tau: int | float = Field(default=1, ge=1)
    start_timeout_s: float = Field(default=120.0, gt=0)
    not_shared: ClassVar[tuple[str, ...]] = ("rule",)
    variants: ClassVar[dict[str, Any]] = {}  # `gosgd explain` cannot predict a rule, so it does not offer one
    records_traces: ClassVar[bool] = False
    evaluates_other_hosts: ClassVar[bool] = True

    @field_validator("schedule")
    @classmethod
    def _path_to_text(cls, schedule: Any) -> Any:
        return os.fspath(schedule) if isinstance(schedule, os.PathLike) else schedule

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        return {"name": value} if key == "rule" and isinstance(value, str) else value

    def update_rule(self) -> PeerRule:
        rule = create_rule(self.rule, "p2p")
        assert isinstance(rule, PeerRule)
        if not hasattr(rule, "tau"):
            rule.tau = self.tau
        return rule

    def neighbours(self, rank: int, workers: int, seed: int) -> set[int] | None:
        """Return the ranks that a worker sends to, or None for all workers, including any that join later."""
        if isinstance(self.schedule, str) and self.schedule == "complete":
            return None
        name = sources.schedule_name(self.schedule)
        if rank >= workers:
            raise UserError(
                f"got rank {rank}, expected 0 to {workers - 1}, the nodes of {name}; to add workers to a running job,"
                " use schedule: complete"
            )
        source = sources.load_topology(self.schedule, {}, workers, seed)
        first = source(0)
        others = source.moves if isinstance(source, sources.FixedMatrices) else map(source, range(1, _CHECKED_GRAPHS))
        if first is None or any(op is None or not np.array_equal(op.matrix != 0, first.matrix != 0) for op in others):
            raise UserError(
                f"schedule: got {name}, which changes over time, expected a fixed graph such as ring or complete; a"
                " rule can choose among link.peers at each step"
            )
        if first.uses_center:
            raise UserError(f"schedule: got a matrix with central weights, expected a {workers} x {workers} matrix")
        return set(np.flatnonzero(first.matrix[1:, rank + 1]).tolist()) - {rank}

    def check(self, workers: int) -> None:
        self.update_rule()
        self.neighbours(0, workers, seed=0)
        if self.trace != "off":
            raise UserError(NO_TRACE_MESSAGE)

    def find_separation(self, workers: int, seed: int, steps: int | None = None) -> str | None:
        if workers == 1 or (isinstance(self.schedule, str) and self.schedule in GRAPH_NAMES):
            return None
        graph = sources.load_topology(self.schedule, {}, workers, seed)(0)
        assert graph is not None
        # Only the edges count, in either direction, because a rule can reply to any message.
        problem = mixing.describe_groups([graph])
        return problem and f"{sources.schedule_name(self.schedule)}: {problem}"

    def exchanges(self, workers: int) -> Schedule:
        """Describe AD-PSGD on the complete graph without delays. What a rule really sends can only be measured."""
        rule = PeerMixing("a mean of workers 1 and 2", lambda worker, peer: Average([worker, peer]), 1 / self.tau)
        return [rule] if workers > 1 else []

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": 1 / rate}

    def blocks_of(self, dimension: int) -> int:
        return MESSAGE_BUFFERS

    def message_slots(self, dimension: int) -> int:
        """Return the memory of the initial send buffers, in blocks of the weights."""
        nbytes = dimension * torch.float32.itemsize
        return round(MESSAGE_BUFFERS * slot_bytes(nbytes) / nbytes * self.blocks_of(dimension))

    def receive_buffers(self, dimension: int, workers: int) -> int:
        return self.message_slots(dimension)

    def copies(self, dimension: int) -> float:
        return self.copies_on_device(dimension) + self.message_slots(dimension) / self.blocks_of(dimension)

    def copies_on_device(self, dimension: int) -> float:
        """Count the arguments `weights` and `message` of a hook."""
        return 2.0
