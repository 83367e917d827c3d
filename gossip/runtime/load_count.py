"""Counts the loads of weights on an asynchronous worker, which tells weights from before and after a load apart."""

from collections.abc import Callable, Sequence

from gosgd.gossip.communication.membership.mailboxes import LoadTag

GRACE_STEPS = 100
"""How many steps later than a peer a worker may load, by its own count of steps, for both to be the same load."""


class LoadCount:
    """The workers share no step, so the n-th load of each counts as the same load.

    Args:
        warn: called if this worker has missed a load.

    Attributes:
        tag: describes the newest load, for the messages of this worker.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.tag = LoadTag()
        self._warn = warn
        self._newest = LoadTag()  # of all workers
        self._deadline: int | None = None

    def add(self, spans: Sequence[slice], step: int) -> None:
        """Count a load of these ascending parts of the flat vector."""
        self.tag = LoadTag(self.tag.number + 1, step, spans[0].start, spans[-1].stop)
        self._deadline = None

    def observe(self, tag: LoadTag, step: int) -> None:
        """Note a peer's tag. A load that this worker does not follow in time must not keep the two apart for good."""
        self._newest = max(self._newest, tag)
        if self._newest.number <= self.tag.number:
            return
        if self._deadline is None:
            self._deadline = max(step, self._newest.step) + GRACE_STEPS
        elif step > self._deadline:
            self.skip_missed_loads()

    def skip_missed_loads(self) -> None:
        if self._newest.number > self.tag.number:
            self._warn(f"a peer has loaded weights at its step {self._newest.step}, but this worker has not")
            self.tag, self._deadline = self._newest, None
