"""What tests with the marker `gpu` need: the instruments of the stand-in for CUDA, and quick starts of jobs."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from support.commands import gosgd

_LONGEST_BLOCK_S = 60.0


class Event(NamedTuple):
    """A line of the stand-in's log."""

    pid: str
    kind: str
    device: str
    detail: str
    callers: str


class Log:
    """The stand-in's log, which is that of all processes that have `path` in STANDIN_LOG. A real GPU has none."""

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
    """Keep all work that a stream of the stand-in gets in a block from completing before the end of the block."""
    import _cuda_stand_in as native

    blocker = native.block(stream)
    rescue = threading.Timer(_LONGEST_BLOCK_S, native.unblock, [blocker])  # no signal can end a wait for the device
    rescue.start()
    try:
        yield
    finally:
        rescue.cancel()
        native.unblock(blocker)


def gosgd_with_forks(arguments: Sequence[str]) -> int:
    """Run `gosgd` in this process, with workers that are forks as on a machine without GPUs.

    That saves the imports of every worker. It is safe here, because nothing has used CUDA before the fork server began.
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
