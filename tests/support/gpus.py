"""Helpers for the tests marked `gpu`: the CUDA emulator's log, stream blocking, and fast job start-up."""

import contextlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from support.commands import gosgd

_LONGEST_BLOCK_S = 60.0


class Event(NamedTuple):
    """One line of the CUDA emulator's log."""

    pid: str
    kind: str
    device: str
    detail: str
    callers: str


class Log:
    """The CUDA emulator's log, shared by all processes whose STANDIN_LOG is `path`. On a real GPU it stays empty."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.clear()

    def clear(self) -> None:
        self.path.write_text("")

    def events(self, *kinds: str) -> list[Event]:
        found = (Event(*line.split("\t")) for line in self.path.read_text().splitlines())
        return [event for event in found if event.kind in kinds]


@contextlib.contextmanager
def blocked(stream: torch.Stream) -> Iterator[None]:
    """Block an emulated CUDA stream: work queued inside the `with` block does not complete until the block ends."""
    import _cuda_stand_in as native

    blocker = native.block(stream)
    rescue = threading.Timer(_LONGEST_BLOCK_S, native.unblock, [blocker])  # signals cannot interrupt a wait for the GPU
    rescue.start()
    try:
        yield
    finally:
        rescue.cancel()
        native.unblock(blocker)


def gosgd_with_forks(arguments: Sequence[str]) -> int:
    """Run `gosgd` in this process, and fork its workers as it does on machines without GPUs.

    This saves each worker's imports. It is safe here, because nothing uses CUDA before the fork server starts.
    """
    from gosgd.launch.supervisor.fork_server import ForkServer
    from gosgd.launch.supervisor.supervisor import Supervisor

    wait = Supervisor._wait_for_fork_server

    def keep_fork_server(supervisor: Supervisor) -> None:
        close, ForkServer.close = ForkServer.close, lambda server: None
        try:
            wait(supervisor)
        finally:
            ForkServer.close = close

    Supervisor._wait_for_fork_server = keep_fork_server
    return gosgd(arguments)
