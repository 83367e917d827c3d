"""The interface through which exchange methods report their communication, so that its duration can be simulated."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

from torch import Tensor
from torch.distributed import ProcessGroup


class Clock:
    """The wall clock. Real communication takes its time by itself, so the reports of the methods are ignored.

    The subclasses in `gosgd.gossip.simulation` turn the same reports into simulated time.
    """

    simulated = False

    def now(self) -> float:
        """Return the time of this worker in seconds."""
        return time.monotonic()

    def times(self) -> list[float]:
        """Return the simulated times for a checkpoint. The largest is that of the consensus model."""
        return []

    def same_node(self, rank: int, other: int) -> bool:
        """Return whether two workers of this host are also on the same simulated node."""
        return True

    def simulated_bytes(self, nbytes: int) -> int:
        """Return the size that a message has with `simulate.model_size`."""
        return nbytes

    # ---- the life cycle of a worker

    def begin_step(self, step: int) -> None:
        """Report that the worker starts to compute a local step, counted from 0."""

    def wait_for_turn(self) -> None:
        """Wait until the computation of the step has ended on this clock. Call it before using any shared state."""

    def finish(self) -> None:
        """Report that the worker has taken its last step. What follows is the final merge."""

    def close(self) -> None:
        """Report that the worker has left the job, so that no other worker waits for it."""

    # ---- asynchronous methods

    def send(self, message: Hashable, receiver: int, nbytes: int) -> None:
        """Report a message for which the sender does not wait."""

    def in_flight(self, message: Hashable) -> bool:
        """Return whether the receiver must not see a message of `send` yet."""
        return False

    def send_to_server(self, nbytes: int) -> None:
        """Wait until a request has reached the parameter server."""

    def receive_from_server(self, nbytes: int) -> None:
        """Wait until the parameter server's response has arrived."""

    def idle(self, seconds: float) -> None:
        """Let the other workers run, between two iterations of a polling loop."""
        time.sleep(seconds)

    def polling_time(self) -> float:
        """Return a time in seconds that `idle` advances, for a timeout that influences the weights."""
        return time.monotonic()

    # ---- synchronous methods, in which all workers make the same calls

    def all_reduce(self, nbytes: int) -> None:
        """Report an all-reduce of a tensor."""

    def all_reduce_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Report an all-reduce that overlaps with the backward pass, which reaches the parameters in this order."""

    def exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, group: ProcessGroup | None = None
    ) -> None:
        """Report the point-to-point messages of all workers of a group in one round. Both ends wait for each."""

    def in_background(self, report: Callable[[], None]) -> list[float]:
        """Call `report` for communication during which the workers compute. Return its simulated end on each worker."""
        report()
        return []

    def wait_for_background(self, ends: Sequence[float]) -> None:
        """Report that the workers need the result of `in_background`."""

    def all_gather(self) -> None:
        """Report that each worker sends a few bytes directly to all others."""

    def compute_seconds(self, samples: int, measured: float) -> float:
        """Return how long this worker has computed its `samples` of a load-balanced step."""
        return measured

    def divide_step(self, began: float, seconds: Mapping[int, float]) -> None:
        """Report when a load-balanced step began, and the `compute_seconds` of each rank that took part."""

    def step_began(self) -> float:
        """Return the simulated time at which the current step began. A restarted worker learns it from the others."""
        return 0.0


WALL_CLOCK = Clock()
