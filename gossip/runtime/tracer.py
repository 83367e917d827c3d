"""Optional tracing of every change to a worker's weights."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.runtime.trace import TraceRecorder
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import UserError


class Tracer:
    """Forwards weight changes to a `TraceRecorder`. Nothing is recorded until `begin` is called.

    Attributes:
        lr_factor: returns the learning-rate multiplier that the exchange method applied to the last update.
        obstacle: why the method cannot be traced, if so.
    """

    def __init__(self, transport: Transport, flat: FlatParameters, workers: int) -> None:
        self._worker_id, self._status = transport.me, transport.status
        self._flat = flat
        self._workers = workers
        self._recorder: TraceRecorder | None = None
        self.lr_factor: Callable[[], float] = lambda: 1.0
        self.obstacle: str | None = None

    @property
    def on(self) -> bool:
        """Whether a trace is being written."""
        return self._recorder is not None

    def begin(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        """Record this worker's exchanges for `gosgd replay`; see `TraceRecorder` for the arguments.

        Raises:
            UserError: the method cannot be traced, the worker has started, or NumPy lacks the dtype of the weights.
        """
        if self.obstacle is not None:
            raise UserError(self.obstacle)
        if self._status.started:
            raise UserError(f"the exchange had started (at step {self._status.step}); begin a trace before that")
        dtype = self._flat.vector.dtype
        if dtype == torch.bfloat16:
            raise UserError(
                "a bfloat16 model cannot be traced, because traces are replayed with NumPy; use float16, float32 or"
                " float64"
            )
        metadata = {
            "dimension": self._flat.dimension,
            "dtype": str(dtype).removeprefix("torch."),
            "workers": self._workers,
            "scales_local_tensors": False,
        }
        self._recorder = TraceRecorder(folder, self._worker_id, updates, metadata, job_step)

    def place(self, step: int) -> None:
        """Record weights that were loaded rather than computed, such as the initial weights."""
        if self._recorder is not None:
            self._recorder.place(self._flat.vector, step)

    def center(self, center: Tensor, step: int) -> None:
        """Record the central (parameter server's) weights of a resumed run, on rank 0 only."""
        if self._recorder is not None and self._worker_id == WorkerId(0, 0) and step > 0:
            self._recorder.center(center)

    def update(self, step: int) -> None:
        """Record the weights after a local step."""
        if self._recorder is not None:
            self._recorder.update(self._flat.vector, step, self.lr_factor())

    def move(self, event_type: str, **fields: Any) -> None:
        """Record a communication event, such as sending or merging weights. `TraceRecorder.move` lists the fields."""
        if self._recorder is not None:
            self._recorder.move(event_type, self._flat.vector, **fields)

    def write_back(self, event_type: str, **fields: Any) -> None:
        """Pass a change of `flat.vector` on to the model's tensors, and record it as a `move`."""
        self._flat.write_back()
        self.move(event_type, **fields)

    def end(self) -> None:
        """Record the final weights and close the files."""
        if self._recorder is not None:
            self._recorder.end(self._flat.vector)
