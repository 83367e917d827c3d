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
        """Return the simulated times to checkpoint (none in real time). The latest is the consensus model's time."""
        return []

    def same_node(self, rank: int, other: int) -> bool:
        """Return whether two local workers are on the same simulated node. Always True without simulation."""
        return True

    def simulated_bytes(self, nbytes: int) -> int:
        """Return a message's simulated size. Simulations scale it to `simulate.model_size`; this default does not."""
        return nbytes

    # ---- worker life cycle

    def begin_step(self, step: int) -> None:
        """Hook called before the worker computes local step `step`, counted from 0."""

    def wait_for_turn(self) -> None:
        """Hook called before accessing shared state. Simulations block here until the step's compute time is over."""

    def finish(self) -> None:
        """Hook called after the worker's last step, before the workers merge their weights into the final model."""

    def close(self) -> None:
        """Hook called when the worker leaves the job, so that simulated workers stop waiting for it."""

    # ---- asynchronous methods

    def send(self, message: Hashable, receiver: int, nbytes: int) -> None:
        """Hook that simulates the transfer time of a non-blocking send. A no-op in real time."""

    def in_flight(self, message: Hashable) -> bool:
        """Return whether a message's simulated transfer is still in progress. Always False in real time."""
        return False

    def send_to_server(self, nbytes: int) -> None:
        """Hook that simulates the transfer time of a request to the parameter server. A no-op in real time."""

    def receive_from_server(self, nbytes: int) -> None:
        """Hook that simulates the transfer time of the parameter server's response. A no-op in real time."""

    def idle(self, seconds: float) -> None:
        """Yield to other workers between two iterations of a polling loop."""
        time.sleep(seconds)

    def polling_time(self) -> float:
        """Return the time in seconds for polling timeouts that must be reproducible in simulations; see `idle`."""
        return time.monotonic()

    # ---- synchronous methods, in which all workers make the same calls

    def all_reduce(self, nbytes: int) -> None:
        """Hook that simulates the duration of an all-reduce. A no-op in real time."""

    def all_reduce_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Hook that simulates a gradient all-reduce during the backward pass. `parameters` are in backward order."""

    def exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, group: ProcessGroup | None = None
    ) -> None:
        """Hook that simulates the duration of one round of blocking point-to-point messages. A no-op in real time."""

    def in_background(self, report: Callable[[], None]) -> list[float]:
        """Simulate the hooks that `report` calls as overlapping computation. Returns per-worker end times, if any."""
        report()
        return []

    def wait_for_background(self, ends: Sequence[float]) -> None:
        """Hook that simulates waiting until the end times returned by `in_background`. A no-op in real time."""

    def all_gather(self) -> None:
        """Hook that simulates the latency of an all-gather of a few bytes. A no-op in real time."""

    def compute_seconds(self, samples: int, measured: float) -> float:
        """Return the compute time that load balancing should assume for `samples`: `measured`, unless simulated."""
        return measured

    def divide_step(self, began: float, seconds: Mapping[int, float]) -> None:
        """Hook that simulates a load-balanced step, given its start time and each rank's compute time."""

    def step_began(self) -> float:
        """Return the current step's simulated start time (0 in real time), which peers pass to a restarted worker."""
        return 0.0


WALL_CLOCK = Clock()
