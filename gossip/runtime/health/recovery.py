"""Recovers a worker whose weights have diverged, or raises `DivergedError` if recovery is impossible."""

import contextlib
import logging
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from weakref import WeakSet

from torch.optim import Optimizer

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.divergence import Divergence, DivergenceMonitor
from gosgd.gossip.weights.optimizer_state import reset_state
from gosgd.utils.atomic_files import write_atomically

_log = logging.getLogger("gosgd")

MAX_RECOVERIES = 3
RECOVERY_WINDOW_STEPS = 1000
"""A worker recovers at most `MAX_RECOVERIES` times within this many of its steps."""
_REPORT_FILE = "diverged"
"""File in the shared-memory directory that holds the divergence error and tells the launcher not to restart."""


class DivergedError(ArithmeticError):
    """Training has diverged: a worker's weights are not finite, and it cannot recover from a peer."""


class RecoveryResult(Enum):
    """Result of an attempt to replace diverged weights with healthy weights."""

    DONE = auto()
    PENDING = auto()
    """The replacement weights have not arrived yet, so recovery is retried after the next step."""
    IMPOSSIBLE = auto()


def reported_divergence(directory: ShmDirectory) -> str | None:
    """Return the text of the `DivergedError` of a worker on this host, or None if there was none."""
    try:
        return (directory.path / _REPORT_FILE).read_text("utf-8")
    except OSError:
        return None


class Recovery:
    """Replaces a worker's diverged weights and resets its optimizers, whose state contains the bad gradients.

    Attributes:
        replace: tries to load weights from a peer or the parameter server; None if the method cannot do so.
    """

    def __init__(self, job: Job, watch: DivergenceMonitor) -> None:
        self._job = job
        self._watch = watch
        self.replace: Callable[[], RecoveryResult] | None = None
        self._divergence: Divergence | None = None
        self._description = ""
        self._steps: deque[int] = deque(maxlen=MAX_RECOVERIES)
        self.optimizers: WeakSet[Optimizer] = WeakSet()
        self.count = 0

    @property
    def pending(self) -> bool:
        """Whether the worker is still waiting for replacement weights."""
        return self._divergence is not None

    def run(self, step: int) -> bool:
        """Check the weights, replace them if they have diverged, and return whether they are now healthy.

        Raises:
            DivergedError: the weights are non-finite and cannot be replaced, or the recovery limit is exceeded.
        """
        if self._divergence is None:
            self._divergence = self._watch.find_divergence()
            if self._divergence is None:
                return True
            self._report(self._divergence, step)
        result = RecoveryResult.IMPOSSIBLE if self.replace is None else self.replace()
        if result is RecoveryResult.PENDING:
            return False
        finite = self._divergence.finite
        self._divergence = None
        if result is RecoveryResult.DONE:
            self._resume(step)
        elif self.replace is None and not finite:
            raise self._error("this exchange method cannot replace the weights of a worker")
        elif not finite:
            raise self._error("no other worker has finite weights")
        self._watch.accept()  # treat the current weight magnitude as normal, so that it is not reported again
        return True

    def _report(self, divergence: Divergence, step: int) -> None:
        self._description = f"worker {self._job.rank}: {divergence.text} at step {step}"
        _log.warning("%s", self._description)
        if len(self._steps) == MAX_RECOVERIES and step - self._steps[0] <= RECOVERY_WINDOW_STEPS:
            self._divergence = None
            raise self._error(f"it has already recovered {MAX_RECOVERIES} times since step {self._steps[0]}")

    def _resume(self, step: int) -> None:
        for optimizer in self.optimizers:
            reset_state(optimizer)
        self._steps.append(step)
        self.count += 1
        _log.warning(
            "worker %d: recovered with the weights of the other workers and a reset optimizer state", self._job.rank
        )

    def _error(self, reason: str) -> DivergedError:
        text = (
            f"training has diverged: {self._description}, and {reason}; lower the learning rate, clip the gradients,"
            " or check the data"
        )
        with contextlib.suppress(OSError):
            write_atomically(
                self._job.directory.top_level_directory().path / _REPORT_FILE,
                lambda path: path.write_text(text, "utf-8"),
            )
        return DivergedError(text)
