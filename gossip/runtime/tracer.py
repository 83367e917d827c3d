"""Tracing of the changes of a worker's weights, which is off until the user asks for it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.runtime.trace import Recorder
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import UserError


class Tracer:
    """Passes the changes of a worker's weights to a `Recorder`. Before `begin`, all methods do nothing.

    Args:
        member: the worker process.
        workers: number of workers with which the job started.

    Attributes:
        lr_factor: returns the factor that the method has applied to the learning rate of the last update.
    """

    def __init__(self, member: WorkerId, flat: FlatParameters, workers: int) -> None:
        self._member = member
        self._flat = flat
        self._workers = workers
        self._recorder: Recorder | None = None
        self.lr_factor: Callable[[], float] = lambda: 1.0

    @property
    def on(self) -> bool:
        """Whether a trace is being written."""
        return self._recorder is not None

    def begin(self, folder: Path, updates: bool, job_step: Callable[[], int] | None) -> None:
        """Create the files of the trace; see `Recorder` for the arguments.

        Raises:
            UserError: NumPy does not support the dtype of the weights.
        """
        dtype = self._flat.vector.dtype
        if dtype == torch.bfloat16:
            raise UserError(
                "a bfloat16 model cannot be traced, because traces are replayed with NumPy; use float16, float32 or"
                " float64"
            )
        about = {
            "dimension": self._flat.dimension,
            "dtype": str(dtype).removeprefix("torch."),
            "workers": self._workers,
        }
        self._recorder = Recorder(folder, self._member, updates, about, job_step)

    def place(self, step: int) -> None:
        """Record weights that did not come from an exchange."""
        if self._recorder is not None:
            self._recorder.place(self._flat.vector, step)

    def center(self, center: Tensor, step: int) -> None:
        """Record the initial central variable on worker 0. A new job needs no record, because it equals the weights."""
        if self._recorder is not None and self._member == WorkerId(0, 0) and step > 0:
            self._recorder.center(center)

    def update(self, step: int) -> None:
        """Record the weights after a local step."""
        if self._recorder is not None:
            self._recorder.update(self._flat.vector, step, self.lr_factor())

    def move(self, do: str, **fields: Any) -> None:
        """Record a move of the stacked state that has changed the weights; see `Recorder.move`."""
        if self._recorder is not None:
            self._recorder.move(do, self._flat.vector, **fields)

    def end(self) -> None:
        """Record the final weights and close the files."""
        if self._recorder is not None:
            self._recorder.end(self._flat.vector)
