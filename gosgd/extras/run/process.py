"""One process of a script: its place among the ranks, its process groups, and the strategy of its training.

The replaced functions of torch and of other libraries find the strategy here. Without a process they do what they did.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

import torch.distributed as dist

from gosgd.extras.run.call_places import place_of
from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.messages import PointToPoint
from gosgd.extras.run.collectives.operations import CollectiveWork, GroupState, ScriptWork
from gosgd.extras.run.collectives.script_collectives import ScriptCollectives
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.strategy import Strategy
from gosgd.extras.run.watched_pass import WatchedPass
from gosgd.gossip.runtime.job import Job

_current: ScriptProcess | None = None
_AS_IN_TORCH = Strategy()


def current_process() -> ScriptProcess | None:
    """Return the process of the script that is running here, or None; also in a loader process."""
    return _current


def in_main_thread() -> ScriptProcess | None:
    """Return `current_process` in the thread that trains, and None in threads that load data or write files."""
    return _current if _current is not None and threading.get_ident() == _current.thread else None


def current_strategy() -> Strategy:
    """Return the strategy in the thread that trains, and elsewhere one that leaves everything to torch."""
    # Every call of a module gets here, so this does without a call of `in_main_thread`.
    return _current.strategy if _current is not None and threading.get_ident() == _current.thread else _AS_IN_TORCH


def _forget_process() -> None:
    global _current
    _current = None


class ScriptProcess:
    """The state of a script's process that both strategies use. `gosgd run` has a subclass.

    Args:
        job: that of the first training.

    Attributes:
        captured: receives the passes over loaders that a library begins, while it is not None.
        own_checkpoint: the position at which the file was written that the script has loaded before its training.
        has_captured_graph: whether the script has recorded a CUDA graph.
        on_backward: is called after each backward pass of the script, with its roots.
    """

    def __init__(self, job: Job, ranks: Ranks) -> None:
        global _current
        self.job = job
        self.ranks = ranks
        self.strategy = _AS_IN_TORCH
        self.collectives = ScriptCollectives(ranks)
        self.thread = threading.get_ident()
        self.captured: list[WatchedPass] | None = None
        self.own_checkpoint: Position | None = None
        self.has_captured_graph = False
        self.on_backward: Callable[[Any], None] = lambda roots: None
        self._suspended: tuple[Strategy, int] | None = None
        ranks.while_waiting = lambda: self.strategy.while_waiting()
        _current = self
        os.register_at_fork(after_in_child=_forget_process)

    def close(self) -> None:
        """Leave the other ranks, and let torch work as without gosgd."""
        self.collectives.close()
        self.ranks.close()
        _forget_process()

    @property
    def replays(self) -> bool:
        """Whether the script is replaying work that this job, or the one that it resumes, has already done."""
        return self.ranks.replays or self.strategy.replays_earlier_job or self.strategy.replays_journal

    def suspend_strategy(self, exit_code: int) -> None:
        """Leave the rest of an interrupted script to torch, because its worker is no longer in the job."""
        self._suspended = self._suspended or (self.strategy, exit_code)
        self.strategy = _AS_IN_TORCH

    def restore_strategy(self) -> int | None:
        """Undo `suspend_strategy` after the script has ended, and return its exit code, or None without such a call."""
        if self._suspended is None:
            return None
        self.strategy, exit_code = self._suspended
        return exit_code

    # ---- what a launcher adds

    @property
    def is_continuation(self) -> bool:
        """Whether an earlier process of this run may have written the script's files."""
        return False

    def use_local_steps(self) -> None:
        """Let the models in DDP train with gossip, because the script asks for that."""

    def note_trainer_without_ddp(self) -> None:
        """Switch to local steps if a trainer with a single rank trains without DDP. Only `gosgd run` does so."""

    def note_own_processes(self, name: str) -> None:
        """Run as under torchrun, or refuse local steps, because the script starts processes with `name`."""

    def note_plain_operation(self) -> None:
        """Tell the launcher that a death now ends the job, because an operation has used torch's own group."""

    def note(self, **figures: Any) -> None:
        """Add metrics to the next line of this worker's metrics."""

    def note_plan(self, steps: int = 0, samples_per_step: int = 0) -> None:
        """Tell the launcher the steps of the job and the samples in a local step, as far as they are known."""

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        """Record an evaluation of the consensus model."""

    def writing(self, path: Path, last_file: str = "") -> contextlib.AbstractContextManager[None]:
        """Return a context in which the script writes a checkpoint; see recovery/unfinished_files.py."""
        return contextlib.nullcontext()

    # ---- loaders and checkpoints of the script

    def read_through(self, batches: Iterator[Any], is_own: bool) -> Iterator[Any]:
        """Yield the batches of a library's loader that reads ahead, and report each when the loop gets it.

        Args:
            is_own: whether each batch is one of a `DataLoader` of this rank.
        """
        captured: list[WatchedPass] = []
        self.captured = captured
        try:
            first = list(itertools.islice(batches, 1))
        finally:
            self.captured = None
        is_known = is_own and len(captured) == 1
        loader_pass = captured[0] if is_known else self.strategy.new_pass((), None, None, sys._getframe())
        loader_pass.is_wrapped = True
        try:
            for batch in itertools.chain((first.pop() for _ in range(len(first))), batches):
                self.strategy.hand_over(loader_pass, sys._getframe())
                yield batch
            self.strategy.finish_pass(loader_pass)
        finally:
            loader_pass.abandon()

    def after_save(self, file: os.stat_result) -> None:
        """Remember the position at which `torch.save` has written a file."""
        if self.strategy.is_training and not self.replays:
            self.ranks.board.put(_file_record(file), pickle.dumps(self.ranks.own.position))

    def after_load(self, file: os.stat_result) -> None:
        """Set `own_checkpoint` if the script has loaded, before its training, a file that this job has saved."""
        if not self.strategy.is_training and (record := self.ranks.board.get(_file_record(file))):
            self.own_checkpoint = pickle.loads(record)

    # ---- collective operations

    def begin_operation(self, group: GroupState, call: CollectiveCall, frame: FrameType) -> dist.Work:
        """Begin an operation of torch.distributed.

        Raises:
            UserError: the operation is not possible with gossip.
        """
        if group.plain is not None:
            self.note_plain_operation()
            return call.on(group.plain)
        if (work := self.strategy.operation_of_ddp(group, call)) is not None:
            return work
        if len(group.members) == 1:
            call.deliver(call.alone(1))
            return ScriptWork(call)
        if self.strategy.replay_operation(group, call, frame):
            return ScriptWork(call)
        situation = self.strategy.situation_of(call, frame)
        if situation is None:  # the other ranks are at other steps
            is_reduction = call.reduction is not None
            size = len(group.members)
            call.deliver(
                self.collectives.reduce_latest(group, call, place_of(frame)) if is_reduction else call.alone(size)
            )
            return ScriptWork(call)
        return (PointToPoint if call.name in ("send", "recv") else CollectiveWork)(group, call, situation)


def _file_record(file: os.stat_result) -> str:
    return f"saved-{file.st_ino}-{file.st_size}-{file.st_mtime_ns}"  # it stays the same if the file is renamed
