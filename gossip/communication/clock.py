"""Clock interface. Training code reports each step and transfer to it, so that simulations can model their duration."""

import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from torch import Tensor
from torch.distributed import ProcessGroup

from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.compression.ddp_options import PowerSGDOptions, ReducedBucket


class Clock:
    """The real-time clock. Its reporting hooks are no-ops, because real communication needs no simulated delay.

    The subclasses in `gosgd.gossip.simulation` use these hooks to advance a virtual clock.
    """

    simulated = False
    has_links = False
    """Whether the workers are on several simulated nodes, with a limited bandwidth or a latency between them."""
    latency_s = 0.0
    """One-way latency between simulated nodes."""
    model_bytes: float | None = None
    """Size of the model whose messages are simulated, if it is not the one that is trained."""
    message_s = 0.0
    """Simulated computation to write and to merge one message with all weights."""

    @cached_property
    def recorder(self) -> Recorder:
        """The time breakdown and traffic of this worker. It measures time only in YAML jobs, which start it."""
        return Recorder(self.simulated)

    def now(self) -> float:
        """Return this worker's current time in seconds."""
        return time.monotonic()

    def times(self) -> list[float]:
        """Return the virtual clocks' readings in seconds, for checkpoints and metrics. Empty without simulation."""
        return []

    def same_node(self, rank: int, other: int) -> bool:
        """Return whether two local workers are on the same simulated node. Always True without simulation."""
        return True

    def crosses_link(self, rank: int, other: int) -> bool:
        """Return whether messages between two workers use a simulated link between nodes."""
        return False

    def simulated_bytes(self, nbytes: int) -> int:
        """Return `nbytes` unchanged. Simulated clocks scale this message size to emulate a model of another size."""
        return nbytes

    # ---- worker life cycle

    def begin_step(self, step: int) -> None:
        """Hook called before the worker computes local step `step`, counted from 0."""

    def wait_for_turn(self) -> None:
        """Hook called before touching shared memory. Simulations block here to run workers in virtual-time order."""

    def end_micro_batch(self) -> None:
        """Like `wait_for_turn`, but within a step. `begin_micro_batch` must follow."""

    def begin_micro_batch(self) -> None:
        """Hook called before the worker computes the next micro-batch of its step."""

    def yield_turn(self) -> None:
        """Hook that lets the other workers whose steps end at this instant of simulated time run first."""

    def is_due(self, worker: tuple[int, int]) -> bool:
        """Return whether another worker's step ends at this very instant. Always False in real time."""
        return False

    def finish(self) -> None:
        """Hook called after the worker's last step, before the workers merge their weights into the final model."""

    def close(self) -> None:
        """Hook called when the worker leaves the job, so that simulated workers stop waiting for it."""

    # ---- asynchronous methods

    def send(
        self, message: Hashable, receiver: int, nbytes: int, header_bytes: int = 0, departure: float | None = None
    ) -> None:
        """Hook that simulates a non-blocking send. Only `nbytes` scales with the size of the simulated model.

        Args:
            departure: the time at which a paced message may leave.
        """

    def write_message(self, share: float) -> None:
        """Hook that simulates the computation of a message with this share of the weights. A no-op in real time."""

    def merge_message(self, share: float) -> None:
        """Hook that simulates merging a message with this share of the weights. A no-op in real time."""

    def in_flight(self, message: Hashable) -> bool:
        """Return whether a message's simulated transfer is still in progress. Always False in real time."""
        return False

    def acknowledgement_in_flight(self, message: Hashable) -> bool:
        """Return whether it is too early for the sender to know that a message was read. Always False in real time."""
        return False

    def transfer_end(self, message: Hashable) -> float:
        """Return the simulated time at which a delivered message would have arrived without any latency."""
        return self.now()

    def reception(self, message: Hashable) -> tuple[float, float]:
        """Return the simulated times at which a message to this worker began to leave its sender, and arrived."""
        return self.now(), self.now()

    def send_to_server(self, nbytes: int) -> None:
        """Hook that simulates the transfer time of a request to the parameter server. A no-op in real time."""

    def receive_from_server(self, nbytes: int) -> None:
        """Hook that simulates the transfer time of the parameter server's response. A no-op in real time."""

    def idle(self, seconds: float) -> None:
        """Yield to other workers between two iterations of a polling loop."""
        time.sleep(seconds)

    def polling_time(self) -> float:
        """Return the time in seconds for timeouts in polling loops. Simulations override this to be deterministic."""
        return time.monotonic()

    # ---- synchronous methods, in which all workers make the same calls

    def all_reduce(self, nbytes: int) -> None:
        """Hook that simulates the duration of an all-reduce. A no-op in real time."""

    def all_reduce_gradients(self, parameters: Iterable[Tensor], share: float = 1.0) -> None:
        """Hook that simulates a gradient all-reduce during the backward pass.

        `parameters` are in backward order, and compression leaves this `share` of their bytes.
        """

    def all_reduce_powersgd(self, hook: PowerSGDOptions, buckets: Iterable[ReducedBucket], buffers: Tensor) -> None:
        """Hook that simulates PowerSGD's consecutive all-reduces after the backward pass, and that of the buffers."""

    def exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, group: ProcessGroup | None = None
    ) -> None:
        """Hook that simulates the duration of one round of blocking point-to-point messages. A no-op in real time."""

    def in_background(self, report: Callable[[], None]) -> list[float]:
        """Call `report`, which reports communication to this clock, and simulate it as overlapping with computation.

        Returns the simulated time at which each worker's communication ends, or an empty list in real time.
        """
        report()
        return []

    def wait_for_background(self, ends: Sequence[float], nbytes: int | None = None) -> None:
        """Hook that simulates waiting for the `ends` of `in_background`. `nbytes` of weights change; by default all."""

    def network_state(self) -> dict[str, Any]:
        """Return the simulated transfers that still occupy links, for a checkpoint. Empty in real time."""
        return {}

    def load_network_state(self, state: dict[str, Any]) -> None:
        """Restore a `network_state`. A no-op in real time."""

    def all_gather(self) -> None:
        """Hook that simulates the latency of an all-gather of a few bytes. A no-op in real time."""

    def compute_seconds(self, samples: int, measured: float) -> float:
        """Return the time spent computing `samples` samples: the `measured` seconds, unless time is simulated."""
        return measured

    def divide_step(self, began: float, seconds: Mapping[int, float]) -> None:
        """Hook that simulates a step with unequal local batches, given its start time and each rank's compute time."""

    def step_began(self) -> float:
        """Return the simulated time at which the current training step started, or 0 without simulation."""
        return 0.0


WALL_CLOCK = Clock()
