"""Generates a random fault schedule: single and simultaneous worker kills, suspensions and network partitions."""

import random
from dataclasses import dataclass
from typing import Literal, NamedTuple

FaultKind = Literal["kill", "kill_again", "kill_several", "stop", "partition"]
_JITTER_FRACTION = 0.3
_WORKER_STARTUP_S = 0.2
"""Approximate time from the start of a worker process to its first step."""


class Fault(NamedTuple):
    """One fault of a schedule.

    Attributes:
        at_s: seconds after the start of the schedule.
        kind: `kill` sends SIGKILL, `kill_again` also kills the restarted process, `kill_several` kills several workers,
            `stop` sends SIGSTOP and later SIGCONT, and `partition` cuts the victims off from the other workers.
        for_s: duration of a suspension or partition; for `kill_again`, the delay from the restart to the second kill.
    """

    at_s: float
    kind: FaultKind
    victims: tuple[int, ...]
    for_s: float = 0.0


@dataclass(frozen=True)
class FaultRates:
    """Intervals between faults of each kind (0 disables the kind) and fault durations, in seconds."""

    kill_every: float = 0.0
    stop_every: float = 0.0
    stop_for: float = 5.0
    partition_every: float = 0.0
    partition_for: float = 5.0
    several_every: float = 0.0  # interval between faults that kill several workers at once
    several: int = 2  # number of workers killed at once
    again: float = 0.1  # probability that a killed worker is killed a second time while it rejoins
    partition_share: float = 0.5  # fraction of the workers that a network partition isolates
    seed: int = 0

    def schedule(self, workers: int, duration_s: float) -> list[Fault]:
        """Return roughly periodic faults for `duration_s`, sorted by time, with a jitter of up to 30% of the period."""
        rng = random.Random(repr((self.seed, workers, duration_s)))
        faults: list[Fault] = []

        def fault_times(interval: float) -> list[float]:
            num_faults = int(duration_s / interval + 0.5) if interval else 0
            return [
                (index + 0.5 + rng.uniform(-_JITTER_FRACTION, _JITTER_FRACTION)) * interval
                for index in range(num_faults)
            ]

        for at_s in fault_times(self.kill_every):
            victim, kill_again = (rng.randrange(workers),), rng.random() < self.again
            delay = rng.uniform(0, _WORKER_STARTUP_S)
            faults.append(Fault(at_s, "kill_again", victim, delay) if kill_again else Fault(at_s, "kill", victim))
        for at_s in fault_times(self.stop_every):
            faults.append(Fault(at_s, "stop", (rng.randrange(workers),), self.stop_for))
        for at_s in fault_times(self.several_every):
            killed_ranks = rng.sample(range(workers), min(self.several, workers - 1))
            faults.append(Fault(at_s, "kill_several", tuple(sorted(killed_ranks))))
        for at_s in fault_times(self.partition_every):
            isolated_ranks = rng.sample(range(workers), max(1, min(workers - 1, round(self.partition_share * workers))))
            faults.append(Fault(at_s, "partition", tuple(sorted(isolated_ranks)), self.partition_for))
        return sorted(fault for fault in faults if fault.at_s <= duration_s)
