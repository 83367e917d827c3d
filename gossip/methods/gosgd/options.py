"""Options of `gosgd`, with its communication matrices and simulations."""

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal, Self

import torch
from pydantic import AfterValidator, Field, model_validator

from gosgd.gossip.analysis.simulator import ConsensusSimConfig, Simulation
from gosgd.gossip.communication.membership.member import MAX_BLOCKS
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.communication_matrices import Merge, PeerMixing, Schedule
from gosgd.gossip.compression.loading import NO_COMPRESSION, Compression
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, INITIAL_RHO
from gosgd.gossip.methods.gosgd.consensus_simulation import (
    AdaptiveGossipSimulation,
    GossipSimulation,
    StreamingGossipSimulation,
)
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, Chooser, check_peers, chooser
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.rules import UpdateRule
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE, create_rule
from gosgd.utils.errors import InvalidKeyError, UserError

_MAX_RHO = 64.0
_LARGE_MODEL_NUMEL = 32_000_000
"""Models this large have a limited number of send buffers, and skip sends while all are in use."""
_LARGE_RECEIVE_BUFFERS = 3
"""Number of every eight message buffers of a large model that are reserved for receiving from other hosts."""


def _blocks_between_hosts(dimension: int) -> int:
    """Return the number of blocks for a link of unknown speed: 16 from 0.5M parameters, and 32 from 134M.

    On a saturated link, a fraction of about 1 / blocks of the mass is in transit, however slow the link is. Each block
    has a fixed CPU cost, so small models get fewer.
    """
    for_small_model = min(16, math.isqrt(dimension // 2048))
    for_large_model = min(MAX_BLOCKS, dimension // 2**22)
    return max(1, for_small_model, for_large_model)


class GoSGDConfig(MethodConfig):
    """Options of `gosgd`, asynchronous push-sum gossip.

    Attributes:
        rho: communication rate: the average number of messages per local step. Above 1, a worker pushes to several
            distinct peers per step. `auto` tunes the rate from the measured step time, message cost and network
            throughput.
        peers: gossip topology: `exponential` (1, 2, 4, ... ranks ahead, in turn), `ring` (the next worker),
            `hierarchical` (mostly on this host), or a user-defined function `package.module:name`. With these, slow
            workers do not accumulate mass (push-sum weight): a streamed model follows the mean step count, and
            otherwise workers push in proportion to their mass. `uniform` is the rule of the thesis: after each local
            step, with probability rho, to a random worker. `adaptive` chooses the times and receivers that lower the
            consensus error most.
        slots: number of preallocated message buffers per worker, each holding one block of weights. At least rho x
            blocks are allocated, and two per block if rho is 1 or more. With `auto`, the buffers of a model with 32M
            parameters or more total one copy of the weights, plus three in host memory on several hosts with GPUs.
        blocks: number of blocks that the weights are streamed in. More blocks arrive less stale and use less memory. 0
            chooses one per million parameters, up to 8; with `rho: auto` on several hosts, it chooses up to 32.
        patience: stop sending to a peer that has left a message unread for this many steps.
        start_timeout_s: seconds to wait for the other workers to start.
        compress: message compression: `modulo` (2 bits per weight, or `{name: modulo, bits: 3}` for 3 or 4), `int8`,
            `float16`, `bfloat16`, or the `module:Class` of a `gosgd.Compressor`. Buffers, and messages to joining and
            from leaving workers, are sent exactly.
        max_bandwidth: bandwidth limit per worker, in bytes per second. Messages above it are skipped, except those to
            joining workers and at the end of training.
        leave_host: with `hierarchical` peers, the probability that a message goes to another host. With more messages
            per step than there are other workers on this host, more of them go to other hosts.
        memory: where workers on GPUs store messages: `auto`, in GPU memory within a host if a test between its workers
            succeeds, else in host memory; `device`, in GPU memory, also between hosts if their network can read it; or
            `host`.
        compensate: scale the learning rate so that the consensus model learns as fast as with DDP despite message
            delays; delayed messages also get less weight. `false` is the original GoSGD algorithm.
        adopt: whether to also exchange tensors that training changes outside the model's trainable parameters: other
            parameters of the optimizer, its copies of the weights, and layers that are unfrozen later.
        rule: an update rule with `merge` or `gradient`, as `module:Class` or as `{name: module:Class, ...}` with its
            options; in Python also a class or an instance. It implies one block.
    """

    method: Literal["gosgd"] = "gosgd"
    rho: Annotated[float, Field(ge=0, le=_MAX_RHO)] | Literal["auto"] = 0.1
    peers: Annotated[str | Chooser, AfterValidator(check_peers)] = "exponential"
    slots: int = Field(default=4, ge=1, le=64)
    blocks: int = Field(default=0, ge=0, le=MAX_BLOCKS)
    patience: int = Field(default=50, ge=1)
    start_timeout_s: float = Field(default=120.0, gt=0)
    compress: Any = None
    max_bandwidth: float | None = Field(default=None, gt=0)
    leave_host: float = Field(default=0.1, ge=0, le=1)
    memory: Literal["auto", "device", "host"] = "auto"
    compensate: bool = True
    adopt: bool = True
    rule: Any = None
    # It is dropped on a switch from `matrix`, where it means something else.
    not_inherited: ClassVar[tuple[str, ...]] = ("rule",)

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        return {"name": value} if key in ("rule", "compress") and isinstance(value, str) else value

    @model_validator(mode="after")
    def _check_compress(self) -> Self:
        try:
            if (compression := self.message_compression()) is not None:
                compression.check_suits_weights("gosgd")
        except UserError as error:
            raise InvalidKeyError(("compress",), str(error)) from error
        return self

    def message_compression(self) -> Compression | None:
        if self.compress in NO_COMPRESSION:
            return None
        return Compression(self.compress)

    @property
    def has_rule(self) -> bool:
        return self.rule is not None

    def update_rule(self) -> UpdateRule | None:
        return create_rule(self.rule, "gosgd") if self.has_rule else None

    def check_sharding(self) -> None:
        if (compression := self.message_compression()) is not None and not compression.is_built_in:
            raise UserError(
                f"got the compressor {compression.name} with a sharded model, expected a built-in one, because a"
                " checkpoint holds the compressor's state for only one shard; or use train.replicate"
            )
        if self.has_rule:
            raise UserError(
                "got an update rule with a sharded model, expected only one of them, because a rule needs all weights;"
                " use train.replicate instead of train.shard"
            )

    @property
    def first_rho(self) -> float:
        """Messages per step before any auto-tuning. Cost estimates and simulations also use this value."""
        return INITIAL_RHO if self.rho == "auto" else self.rho

    def saves_memory(self, dimension: int) -> bool:
        """Return whether the model is so large that sends are skipped when buffers run out, instead of adding more."""
        return self.rho == "auto" and dimension >= _LARGE_MODEL_NUMEL

    def check(self, workers: int) -> None:
        """Validate `peers` and `rule`, and reject `trace` with options that `gosgd replay` cannot reproduce."""
        if self.update_rule() is not None:
            if self.trace != "off":
                raise UserError(NO_TRACE_MESSAGE)
            if self.blocks > 1:
                raise UserError(
                    f"got blocks={self.blocks} with an update rule, which needs all weights; expected 0 or 1"
                )
        if self.trace != "off" and (compression := self.message_compression()) is not None:
            raise UserError(
                f"got compress={compression.name} with trace={self.trace}, expected only one of them: compressed"
                " messages cannot be replayed"
            )
        if self.peers != ADAPTIVE:
            chooser(self.peers)
        elif self.first_rho > 1:
            raise UserError(f"got rho={self.first_rho:g} with peers=adaptive, expected at most 1")

    def for_model(self, weights: torch.Tensor, simulated_bytes: float | None, between_hosts: bool) -> Self:
        """Choose the blocks for the simulated model size, and smaller ones if `rho: auto` may meet a slow link."""
        dimension = len(weights) if simulated_bytes is None else int(simulated_bytes / weights.element_size())
        blocks = self.blocks_of(dimension)
        if not self.chosen_blocks() and between_hosts and self.rho == AUTO and self.can_stream:
            compression = self.message_compression()
            block_scale = compression.sizer.block_scale if compression else 1
            blocks = max(blocks, _blocks_between_hosts(dimension) // block_scale)
        return self if blocks == self.blocks_of(len(weights)) else self.model_copy(update={"blocks": blocks})

    @property
    def can_stream(self) -> bool:
        """Whether the blocks may be evenly spaced. `uniform` and `adaptive` peers have rules for when to push."""
        return self.peers not in (UNIFORM, ADAPTIVE)

    def blocks_of(self, dimension: int) -> int:
        return self.chosen_blocks() or super().blocks_of(dimension)

    def chosen_blocks(self) -> int:
        return 1 if self.has_rule else self.blocks

    def message_memory(self) -> str:
        return self.memory

    def message_slots(self, dimension: int) -> int:
        """Return the number of send buffers, each for one block of the weights: at least `slots` and one step's sends.

        At one or more messages per step, every block is double-buffered, because its last copy may still be unread.
        """
        num_blocks = self.blocks_of(dimension)
        if self.saves_memory(dimension):
            return max(self.slots, num_blocks)
        if self.first_rho >= 1:
            return max(self.slots, 2 * num_blocks)
        return max(self.slots, math.ceil(self.first_rho * num_blocks))

    def slot_limit(self, dimension: int, slots: int, simulated: bool = False) -> int:
        """Return the number to which `slots` send buffers may grow, or 0. A straggler can hold one per block."""
        if self.saves_memory(dimension):
            return slots
        num_blocks = self.blocks_of(dimension)
        return 0 if simulated or dimension < _LARGE_MODEL_NUMEL else max(slots, num_blocks) + num_blocks

    def for_gpu_hosts(self, dimension: int) -> Self:
        """Double-buffer even a large model: GPU copies hold a buffer for two steps, and host memory is ample."""
        if not self.saves_memory(dimension) or self.memory == "device":
            return self
        return self.model_copy(update={"slots": max(self.slots, 2 * self.blocks_of(dimension))})

    def slots_between_hosts(self, dimension: int) -> int:
        """Return the number of send buffers in a multi-host job. Large models give some up for receive buffers."""
        reserved = self._large_receive_buffers(dimension) if self.saves_memory(dimension) else 0
        return max(self.slots, self.message_slots(dimension) - reserved)

    def receive_buffers(self, dimension: int, workers: int) -> int:
        """Return the number of receive buffers: normally enough for one step's messages from other hosts."""
        if self.saves_memory(dimension):
            return max(self._large_receive_buffers(dimension), self.slots // 2)
        return max(self.slots, min(math.ceil(self.first_rho), workers - 1) * self.blocks_of(dimension))

    def _large_receive_buffers(self, dimension: int) -> int:
        return _LARGE_RECEIVE_BUFFERS * max(8, self.blocks_of(dimension)) // 8

    def copies(self, dimension: int) -> float:
        return self.message_slots(dimension) / self.blocks_of(dimension)

    def highest_rate(self, workers: int) -> float:
        """Return the maximum push rate, normally one message to every peer per step."""
        return 1.0 if self.peers == ADAPTIVE else min(float(workers - 1), _MAX_RHO)

    def message_spec(
        self, dimension: int, dtype: torch.dtype, buffers: int = 0, tensor_starts: Sequence[int] = ()
    ) -> VectorSpec:
        """Return the blocks and the wire format of flat weights, whose last `buffers` elements are module buffers."""
        return VectorSpec(
            dimension,
            dtype,
            blocks=self.blocks_of(dimension),
            buffers=buffers,
            compression=self.message_compression(),
            tensor_starts=tuple(tensor_starts),
        )

    def exchanges(self, workers: int) -> Schedule:
        """Describe gossip for mixing-matrix analysis, assuming that all workers have equal push-sum weights."""
        rate = min(self.first_rho, workers - 1)
        merge_divisor = max(1, math.ceil(rate)) + 2
        description = f"a message from worker 1 to worker 2 at equal masses, a = 1/{merge_divisor}"
        mixing = PeerMixing(
            description, lambda sender, receiver: Merge(receiver, sender, 1 / merge_divisor), rate, exact=False
        )
        return [mixing] if workers > 1 else []

    def simulation(self, settings: ConsensusSimConfig) -> Simulation:
        """Return a simulation that tracks the push-sum weights of workers and messages."""
        if self.peers == ADAPTIVE:
            return AdaptiveGossipSimulation(self.first_rho, settings)
        if self.can_stream and (blocks := self.blocks_of(settings.dimension)) > 1:
            return StreamingGossipSimulation(self.first_rho, settings, chooser(self.peers), blocks)
        return GossipSimulation(self.first_rho, settings, chooser(self.peers), proportional=self.peers != UNIFORM)

    def for_error_estimate(self, dimension: int) -> Self:
        """Return options that give a tiny model the steady-state consensus error of one with `dimension` elements."""
        # Without message delays, all streams have the same steady-state error. Two blocks are the fastest to simulate.
        return self.model_copy(update={"blocks": min(2, self.blocks_of(dimension))})

    evaluates_other_hosts: ClassVar[bool] = True
    earlier_values: ClassVar[dict[str, Any]] = {"compensate": False}
    variants: ClassVar[dict[str, Any]] = {
        "": {"peers": "exponential"},
        "uniform": {"peers": UNIFORM},
        "adaptive": {"peers": ADAPTIVE},
    }

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"rho": rate}

    @classmethod
    def automatic(cls) -> dict[str, Any]:
        return {"rho": AUTO}

    def assumption(self) -> str:
        notes = []
        if self.rho == AUTO:
            notes.append(
                f"rho auto: the rate is tuned during training; these results assume the initial rate, {INITIAL_RHO:g}"
            )
        if (compression := self.message_compression()) is not None:
            notes.append(f"the consensus error omits the noise of {compression.name}")
        return "; ".join(notes)
