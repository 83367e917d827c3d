"""Numbers the automatic checkpoints of asynchronous workers, so that all save when one does."""

import os

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory


class CheckpointRounds:
    """A host's newest round, which its launcher exchanges with the other hosts. It is the size of a file."""

    def __init__(self, directory: ShmDirectory) -> None:
        self._path = directory.path / "checkpoint-rounds"

    def newest(self) -> int:
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0

    def begin(self, number: int) -> None:
        """Raise the newest round to `number`. Unlike truncation, a write cannot lower it in a race."""
        if number > self.newest():
            with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=0) as file:
                os.pwrite(file.fileno(), b"\0", number - 1)
