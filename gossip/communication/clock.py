"""The interface through which exchange methods report their communication, so that its duration can be simulated."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

from torch import Tensor
from torch.distributed import ProcessGroup


class Clock:
    """The real-time clock. Its reporting hooks are no-ops, because real communication needs no simulated delay.

    The subclasses in `gosgd.gossip.simulation` use these hooks to advance a virtual clock.
    """

    simulated = False

    def now(self) -> float:
        """Return this worker's current time in seconds."""
        return time.monotonic()

    def times(self) -> list[float]:
        """Return the simulated clock values to save in a checkpoint. Their maximum is the consensus model's time."""
        return []

    def same_node(self, rank: int, other: int) -> bool:
        """Return whether two workers of this host are also on the same simulated node."""
        return True

    def simulated_bytes(self, nbytes: int) -> int:
        """Scale a real message size to the model size given by `simulate.model_size`."""
        return nbytes

    # ---- worker life cycle

    def begin_step(self, step: int) -> None:
        """Report that the worker starts to compute a local step, counted from 0."""

    def wait_for_turn(self) -> None:
        """Block until this clock reaches the end of the step's computation. Call before accessing shared state."""

    def finish(self) -> None:
        """Report that the worker has taken its last step and is about to start the final merge."""

    def close(self) -> None:
        """Report that the worker has left the job, so that no other worker waits for it."""

    # ---- asynchronous methods

    def send(self, message: Hashable, receiver: int, nbytes: int) -> None:
        """Report a non-blocking send."""

    def in_flight(self, message: Hashable) -> bool:
        """Return whether a sent message is still in simulated transit, and must be hidden from its receiver."""
        return False

    def send_to_server(self, nbytes: int) -> None:
        """Wait until a request has reached the parameter server."""

    def receive_from_server(self, nbytes: int) -> None:
        """Wait until the parameter server's response has arrived."""

    def idle(self, seconds: float) -> None:
        """Yield to other workers between two iterations of a polling loop."""
        time.sleep(seconds)

    def polling_time(self) -> float:
        """Return the time in seconds for timeouts that affect the training result. `idle` advances this time."""
        return time.monotonic()

    # ---- synchronous methods, in which all workers make the same calls

    def all_reduce(self, nbytes: int) -> None:
        """Report an all-reduce of a tensor."""

    def all_reduce_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Report a gradient all-reduce that overlaps with the backward pass. `parameters` are in backward order."""

    def exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, group: ProcessGroup | None = None
    ) -> None:
        """Report one round of a group's point-to-point messages. Each message blocks its sender and its receiver."""

    def in_background(self, report: Callable[[], None]) -> list[float]:
        """Call `report` for communication that overlaps computation, and return each worker's simulated end time."""
        report()
        return []

    def wait_for_background(self, ends: Sequence[float]) -> None:
        """Report that the workers block until the communication started by `in_background` completes."""

    def all_gather(self) -> None:
        """Report that each worker sends a few bytes directly to all others."""

    def compute_seconds(self, samples: int, measured: float) -> float:
        """Return this worker's compute time for its `samples` in a load-balanced step."""
        return measured

    def divide_step(self, began: float, seconds: Mapping[int, float]) -> None:
        """Report when a load-balanced step began, and the `compute_seconds` of each rank that took part."""

    def step_began(self) -> float:
        """Return the simulated start time of the current step. A restarted worker gets this value from its peers."""
        return 0.0


WALL_CLOCK = Clock()
