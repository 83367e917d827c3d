"""The report that each rank sends to all others when they commit a gradient all-reduce."""

import struct
from typing import NamedTuple


class StepReport(NamedTuple):
    """One rank's timings and requests since the last gradient all-reduce. All fields are sent as float64.

    Attributes:
        seconds: time spent working, excluding waits; 0 if the step is not representative of the rank's speed.
        whole_s: elapsed time, including waits.
        samples: number of samples in the rank's own batches.
        rows: size of its largest batch.
        has_moved: whether it has offloaded samples, or any rank has offloaded micro-batches.
        room: how many batches' activations fit in its memory at once; 0 until measured.
        limit: the most permissive load-balancing `Mode` that this rank still allows.
        ledger: see `WorkLedger.checksum`.
        position: its `Position.step`, which can differ because ranks may accumulate different numbers of batches.
        applicant, generation: rank and restart count of a process that is ready to join; the rank is -1 if none is.
        stops: whether it has received a stop signal.
        data_s: the part of `seconds` spent on data loading.
        setup_s: estimated start-up overhead of load balancing, for the sample-independence check and compilation.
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
        """Working time without data loading. A GPU may compute while its host loads, so at least 1% is counted."""
        return max(self.seconds - self.data_s, 0.01 * self.seconds)

    def encode(self) -> bytes:
        return _LAYOUT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> StepReport:
        return cls(*_LAYOUT.unpack(data))

    def plus(self, later: StepReport) -> StepReport:
        """Merge this report with a later one of the same step, for steps with several all-reduces."""
        return later._replace(
            seconds=self.seconds and later.seconds and self.seconds + later.seconds,
            whole_s=self.whole_s + later.whole_s,
            data_s=self.data_s + later.data_s,
            samples=self.samples + later.samples,
            rows=max(self.rows, later.rows),
            has_moved=max(self.has_moved, later.has_moved),
        )


_LAYOUT = struct.Struct(f"<{len(StepReport._fields)}d")
