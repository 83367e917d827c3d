"""The state of one script process: its rank, its process groups and its training strategy.

The patched functions of torch and other libraries look up the strategy here. If there is no `ScriptProcess`, they
behave like the originals.
"""

import contextlib
import functools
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
from gosgd.extras.run.collectives.signed_objects import ObjectSigner
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.strategy import Strategy
from gosgd.extras.run.watched_pass import WatchedPass
from gosgd.gossip.runtime.job import Job

_current: ScriptProcess | None = None
_PASS_THROUGH = Strategy()


def current_process() -> ScriptProcess | None:
    """Return the current `ScriptProcess`, or None if there is none, as in a DataLoader worker."""
    return _current


def in_main_thread() -> ScriptProcess | None:
    """Return `current_process()` in the training thread, and None in other threads, such as data loading threads."""
    return _current if _current is not None and threading.get_ident() == _current.thread else None


def current_strategy() -> Strategy:
    """Return the current strategy in the training thread, and otherwise one that keeps torch's behavior."""
    # This runs on every module call, so `in_main_thread` is inlined.
    return _current.strategy if _current is not None and threading.get_ident() == _current.thread else _PASS_THROUGH


def _forget_process() -> None:
    global _current
    _current = None


class ScriptProcess:
    """The state of a script's process that both strategies share. `gosgd run` uses the subclass `ScriptWorker`.

    Attributes:
        job: the job of the script's first training phase.
        captured: while this is a list, it collects the loader iterations that a library starts.
        own_checkpoint: if the script loaded a checkpoint of its own before training, the position where it was saved.
        on_backward: called after each of the script's backward passes, with the tensors that it started from.
    """

    def __init__(self, job: Job, ranks: Ranks) -> None:
        global _current
        self.job = job
        self.ranks = ranks
        self.strategy = _PASS_THROUGH
        self.collectives = ScriptCollectives(ranks)
        self.thread = threading.get_ident()
        self.captured: list[WatchedPass] | None = None
        self.own_checkpoint: Position | None = None
        self.has_captured_graph = False
        self.on_backward: Callable[[Any], None] = lambda roots: None
        self._is_last_result_recorded = False
        self._suspended: tuple[Strategy, int] | None = None
        ranks.while_waiting = lambda: self.strategy.while_waiting()
        _current = self
        os.register_at_fork(after_in_child=_forget_process)

    def close(self) -> None:
        """Disconnect from the other ranks, and restore torch's normal behavior."""
        self.collectives.close()
        self.ranks.close()
        _forget_process()

    @property
    def replays(self) -> bool:
        """Whether the script is replaying work already done by this job, or by the job that it resumes."""
        return self.ranks.replays or self.strategy.replays_earlier_job or self.strategy.replays_journal

    @functools.cached_property
    def object_signer(self) -> ObjectSigner:
        return ObjectSigner(self.ranks.key, lambda: self._is_last_result_recorded)

    def suspend_strategy(self, exit_code: int) -> None:
        """Run the rest of an interrupted script with torch's normal behavior, because its worker has left the job."""
        self._suspended = self._suspended or (self.strategy, exit_code)
        self.strategy = _PASS_THROUGH

    def restore_strategy(self) -> int | None:
        """Undo `suspend_strategy` once the script has ended. Return its `exit_code`, or None if it was never called."""
        if self._suspended is None:
            return None
        self.strategy, exit_code = self._suspended
        return exit_code

    # ---- hooks that `ScriptWorker` implements under `gosgd run`

    @property
    def is_continuation(self) -> bool:
        """Whether an earlier process of this run may have written the script's files."""
        return False

    def use_local_steps(self) -> None:
        """Switch DDP models from synchronous training to local steps with gossip, at the script's request."""

    def note_trainer_without_ddp(self) -> None:
        """Switch to local steps if a trainer with a single rank trains without DDP. Only `gosgd run` does so."""

    def note_own_processes(self, name: str) -> None:
        """Handle a script that starts processes by calling `name`: run as under torchrun, or reject local steps."""

    def note_plain_operation(self) -> None:
        """Tell the launcher that a worker failure now ends the job, as an unmodified process group is in use."""

    def note(self, **figures: Any) -> None:
        """Add values to this worker's next metrics record."""

    def note_plan(self, steps: int = 0, samples_per_step: int = 0) -> None:
        """Tell the launcher the job's total steps and the samples per local step. 0 means unknown."""

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        """Record an evaluation of the consensus model."""

    def writing(self, path: Path, last_file: str = "") -> contextlib.AbstractContextManager[None]:
        """Return a context in which the script writes a checkpoint; see recovery/unfinished_files.py."""
        return contextlib.nullcontext()

    # ---- loaders and checkpoints of the script

    def read_through(self, batches: Iterator[Any], is_own: bool) -> Iterator[Any]:
        """Yield the batches of a library's prefetching loader, and notify the strategy when the loop receives each.

        `is_own` tells whether the batches correspond one-to-one to those of a `DataLoader` on this rank.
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
        """Remember the position at which `torch.save` wrote a file."""
        if self.strategy.is_training and not self.replays:
            self.ranks.board.put(_file_record(file), pickle.dumps(self.ranks.own.position))

    def after_load(self, file: os.stat_result) -> None:
        """Set `own_checkpoint` if the script loads a file that this job saved, and is not training yet."""
        if not self.strategy.is_training and (record := self.ranks.board.get(_file_record(file))):
            self.own_checkpoint = pickle.loads(record)

    # ---- collective operations

    def begin_operation(self, group: GroupState, call: CollectiveCall, frame: FrameType) -> dist.Work:
        """Start one of the script's `torch.distributed` operations. Raise `UserError` if local steps rule it out."""
        self._is_last_result_recorded = False
        if group.plain is not None:
            self.note_plain_operation()
            return call.on(group.plain)
        if (work := self.strategy.operation_of_ddp(group, call)) is not None:
            return work
        if len(group.members) == 1:
            call.deliver(call.alone(1))
            return ScriptWork(call)
        if self.strategy.replay_operation(group, call, frame):
            self._is_last_result_recorded = True
            return ScriptWork(call)
        situation = self.strategy.situation_of(call, frame)
        if situation is None:  # the other ranks are at different steps, so do not wait for them
            is_reduction = call.reduction is not None
            size = len(group.members)
            call.deliver(
                self.collectives.reduce_latest(group, call, place_of(frame)) if is_reduction else call.alone(size)
            )
            return ScriptWork(call)
        if call.name in ("send", "recv"):
            return PointToPoint(group, call, situation)
        collective = CollectiveWork(group, call, situation)
        # After a resume, a rank whose journal ends early gets the result from the journal of a peer.
        self._is_last_result_recorded = collective.is_from_cache and self.strategy.replays_earlier_job
        return collective


def _file_record(file: os.stat_result) -> str:
    return f"saved-{file.st_ino}-{file.st_size}-{file.st_mtime_ns}"  # unchanged if the file is renamed
