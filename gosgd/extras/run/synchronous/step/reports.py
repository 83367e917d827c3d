"""What the members tell each other with every commit."""

from __future__ import annotations

import struct
from typing import NamedTuple


class StepReport(NamedTuple):
    """A member's times and requests since the last all-reduce of gradients. All fields travel as float64.

    Attributes:
        seconds: of the member's own work; 0 if they say nothing about its speed.
        whole_s: these and all its waits.
        samples: in its own batches.
        rows: of its largest batch.
        has_moved: whether it has given work away.
        room: the batches whose activations fit into its memory at once; 0 until that is known.
        limit: the `Mode` beyond which it has found a reason not to go.
        ledger: see `MassLedger.checksum`.
        position: its `Position.step`. Ranks may accumulate different numbers of batches.
        applicant, generation: a process that has caught up; the rank is -1 if there is none.
        stops: whether it has got a stop signal.
        data_s: the part of `seconds` that it has spent on data.
        setup_s: what the first move would cost it beside computation: watching an experiment, and compilations.
    """

    seconds: float = 0.0
    whole_s: float = 0.0
    samples: float = 0.0
    rows: float = 0.0
    has_moved: float = 0.0
    room: float = 0.0
    limit: float = 0.0
    ledger: float = 0.0
    position: float = 0.0
    applicant: float = -1.0
    generation: float = 0.0
    stops: float = 0.0
    data_s: float = 0.0
    setup_s: float = 0.0

    @property
    def computation_s(self) -> float:
        """The time of work without loading. It is never 0, although a GPU may compute while its host loads."""
        return max(self.seconds - self.data_s, 0.01 * self.seconds)

    def encode(self) -> bytes:
        return _LAYOUT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> StepReport:
        return cls(*_LAYOUT.unpack(data))

    def plus(self, later: StepReport) -> StepReport:
        """Return the report of the work in this one and a later one. A step may have several sums."""
        return later._replace(
            seconds=self.seconds and later.seconds and self.seconds + later.seconds,
            whole_s=self.whole_s + later.whole_s,
            data_s=self.data_s + later.data_s,
            samples=self.samples + later.samples,
            rows=max(self.rows, later.rows),
            has_moved=max(self.has_moved, later.has_moved),
        )


_LAYOUT = struct.Struct(f"<{len(StepReport._fields)}d")
