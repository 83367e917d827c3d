"""The processes of one worker. They average their gradients with DDP, so they must all take the same steps."""

import contextlib
from collections.abc import Callable, Iterator
from typing import cast

from torch.distributed import ProcessGroup

from gosgd.gossip.runtime.devices.plain_broadcast import broadcast_plain


class WorkerGroup:
    """This process's index within a multi-process worker, and a way to share decisions among the worker's processes.

    `process_group` has a CPU backend. It is None for a single process, and until the script builds its first DDP.
    """

    def __init__(self, index: int = 0, size: int = 1) -> None:
        self.index = index
        self.size = size
        self.process_group: ProcessGroup | None = None
        self._is_alone = False

    def agree[Value](self, decide: Callable[[], Value]) -> Value:
        """Call `decide` in the first process and return its result in all. `broadcast_plain` must support the type."""
        if self.process_group is None or self._is_alone:
            return decide()
        with self.alone():
            value = decide() if self.index == 0 else None
        return cast(Value, broadcast_plain(value, self.process_group))

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Disable the broadcast in `agree`, for a block that the worker's other processes do not run."""
        before, self._is_alone = self._is_alone, True
        try:
            yield
        finally:
            self._is_alone = before
