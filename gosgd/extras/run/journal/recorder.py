"""State shared by all parts of the journal, and fallbacks for values that a replay cannot find."""

import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

import torch
from torch.overrides import TorchFunctionMode

from gosgd.extras.run import deviations
from gosgd.extras.run.journal.frames import OPEN, Entry, Key
from gosgd.extras.run.journal.generators import Generators
from gosgd.extras.run.journal.journal import Journal
from gosgd.extras.run.journal.places import line_of_user, place_of_call
from gosgd.extras.run.journal.stand_ins import Origin, StandIns
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.utils.safeguard import Safeguard

_MAX_REPORTED_LINES = 3


class LoopState(Protocol):
    """What the journal needs to know about the script's training loop."""

    @property
    def is_followed(self) -> bool:
        """Whether training has started under gosgd's control, rather than running as under torchrun."""

    @property
    def trains(self) -> bool:
        """Whether this process has the job's current weights and is training for real, not replaying."""

    @property
    def is_behind(self) -> bool:
        """Whether the job has already taken the current step, so that this process only replays it."""

    @property
    def skips_work(self) -> bool:
        """Whether the forward and backward passes of the current step are skipped."""

    @property
    def is_in_step(self) -> bool:
        """Whether the script is in a training step. False once it evaluates or saves, or its loader is exhausted."""

    @property
    def has_updated(self) -> bool:
        """Whether there has been an optimizer step since the last backward pass."""


def is_tracing() -> bool:
    """Return whether torch is tracing or capturing a graph, where tensors may have no values and symbolic shapes."""
    if torch.jit.is_tracing() or torch._C._len_torch_dispatch_stack():
        return True
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())  # type: ignore[no-untyped-call, unused-ignore]


class Unwatched:
    """A reentrant context in which the journal does not intercept torch operations.

    It pops the journal's `TorchFunctionMode` off torch's stack, because the mere presence of a mode disables the fused
    kernels of some modules. `is_watching` is True while a mode is installed and the script is outside this context.
    """

    def __init__(self) -> None:
        self._mode: TorchFunctionMode | None = None
        self._depth = 0
        self._is_removed = self.is_watching = False

    def install(self, mode: TorchFunctionMode) -> None:
        """Activate a function mode for this thread, except inside this context and in forked processes."""
        if self._mode is None:
            with self:
                self._mode, self._is_removed = mode, True
            os.register_at_fork(after_in_child=self.__enter__)

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1 and self._mode is not None:
            modes = torch._C._len_torch_function_stack()
            self._is_removed = modes > 0 and torch._C._get_function_stack_at(modes - 1) is self._mode
            if self._is_removed:
                torch._C._pop_torch_function_stack()
        self.is_watching = False

    def __exit__(self, *error: Any) -> None:
        self._depth -= 1
        if not self._depth and self._mode is not None:
            if self._is_removed:
                torch._C._push_on_torch_function_stack(self._mode)
            self.is_watching = True


class JournalRecorder:
    """Holds this process's journal, placeholders and RNG access, which all recorder classes share.

    Attributes:
        safeguard: wraps all recording. An error inside it drops the journal, but propagates during a replay.
        borrows: whether this rank has used another rank's values for a forward pass in the current step.
        has_stale_weights: whether this process's weights differ from those that the job had at this position.
        is_discarded: whether the script is inside a call whose results will be replaced from the journal.
        on_use: called when the script needs the weights that the job had at this position. The argument is True if the
            script copies or saves them, and False if it only computes with them.
    """

    def __init__(self, ranks: Ranks, loop: LoopState, log: Callable[..., None]) -> None:
        self._ranks = ranks
        self._log = log
        self._reported_lines: set[str] = set()
        self._timed_out_call_sites: set[str] = set()
        self.loop = loop
        self.journal = Journal(ranks)
        self.safeguard = Safeguard(
            self.journal.give_up, lambda: not self.journal.replays and (loop.trains or not loop.is_followed)
        )
        self.stand_ins = StandIns()
        self.generators = Generators()
        self.unwatched = Unwatched()
        self._has_borrowed = False
        self.borrows = self.is_discarded = self.has_stale_weights = False
        self.on_use: Callable[[bool], Any] = lambda reads: None

    @property
    def is_before_last_step(self) -> bool:
        """Whether an optimizer step has just happened, and the next step may be the first real one after a replay."""
        journal = self.journal
        return self.loop.has_updated and journal.to_last_step <= 0 and not journal.is_past_end

    def key_of_call(self, frame: FrameType, name: str) -> Key:
        """Return the journal key for the script's call of a patched function."""
        with self.safeguard:
            return self.journal.key(place_of_call(frame, name))
        return Key(self.journal.position, name)

    def follow_generators(self, key: Key) -> None:
        """Record the RNG states in an entry that is kept only for the last steps. In a replay, restore them."""
        if not self.journal.replays:
            with self.safeguard:
                self.journal.add_passing(key, self.generators.read())
        elif (entry := self.journal.find_recent(key)) is not None:
            self.generators.write(entry)

    def follow_generators_permanently(self, key: Key) -> None:
        """Record the RNG states permanently, e.g. before an epoch is shuffled. In a replay, restore them."""
        if not self.journal.replays:
            with self.safeguard:
                self.journal.add(key, self.generators.read_changed())
        elif (entry := self.journal.find(key)) is not None:
            self.generators.write(entry)

    def borrow(self, key: Key, origin: Origin, is_pass: bool = False) -> Entry | None:
        """Return another rank's entry as a substitute for a missing one, e.g. in a step that this rank missed."""
        journal = self.journal
        has_computed_step = journal.replays and not (self.borrows or is_pass)
        if self.loop.trains or (has_computed_step and origin is Origin.OWN):
            return None
        call_site = key.name.partition(".")[0]
        waits = (
            not is_pass
            and journal.tick >= journal.end
            and not journal.is_resumed
            and call_site not in self._timed_out_call_sites
        )
        found = journal.find_elsewhere(key, waits)
        if found is None:
            self._timed_out_call_sites.update([call_site] if waits else ())
            return None
        if origin is Origin.OWN and found[0] != self._ranks.rank:
            self.borrows |= is_pass
            if not self._has_borrowed and not self._ranks.is_extra_worker:
                self._has_borrowed = True
                self._log(
                    f"rank {self._ranks.rank} has missed some steps, and reports the losses of rank {found[0]} for"
                    " those steps"
                )
        return found[1]

    def name_line(self, fault: str = "uses a value that it could not restore") -> None:
        """Warn that the script's current line gets a different value than it would have without the restart."""
        if self._ranks.is_extra_worker or self.journal.end == OPEN or len(self._reported_lines) >= _MAX_REPORTED_LINES:
            return  # without a journal, an earlier warning has already said that recovery is inexact
        if (line := line_of_user(sys._getframe())) not in self._reported_lines:
            self._reported_lines.add(line)
            deviations.warn(
                f"after its restart, rank {self._ranks.rank} {fault} at {line}; results that depend on this line may"
                " differ from an uninterrupted run"
            )
