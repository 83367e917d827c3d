"""Records the results of a script's collectives, so that a replay can repeat them without the other ranks."""

import functools
from collections.abc import Callable, Sequence
from types import FrameType

from torch import Tensor

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.collectives.operations import GroupState
from gosgd.extras.run.journal.frames import Entry, Key, describe, tensor_of
from gosgd.extras.run.journal.journal import BYTES_PER_STEP
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.stand_ins import SMALL, Origin, is_hollow, is_plain


class CollectiveRecorder:
    """Records the results of the script's collectives, and delivers them again in a replay.

    Attributes:
        awaited: the key of the blocking collective that the script is currently in, if any.
        on_begin: called with the key of each collective when it starts.
    """

    def __init__(self, recorder: JournalRecorder) -> None:
        self._recorder = recorder
        self._journal = recorder.journal
        self._stand_ins = recorder.stand_ins
        self.awaited: Key | None = None
        self.on_begin: Callable[[Key], None] = lambda key: None

    def answer(self, group: GroupState, call: CollectiveCall, frame: FrameType, is_watched: bool) -> bool:
        """Deliver the recorded results and return True, or arrange to record the real results and return False."""
        recorder, journal = self._recorder, self._journal
        if recorder.is_discarded:
            self._deliver_stand_ins(call)
            return True
        if not is_watched or call.name in ("send", "recv") or not all(map(is_plain, call.results)):
            return False
        key = recorder.key_of_call(frame, call.name)
        self.on_begin(key)
        entry = journal.find(key)
        is_passed = recorder.loop.is_behind and journal.tick < journal.horizon
        if entry is None and is_passed and (call.is_common or group.ranks.is_extra_worker):
            entry = (journal.find_elsewhere(key) or (None, None))[1]
        if entry is not None and self._deliver(group, call, entry):
            return True
        if self._stand_ins.origin(call.inputs):
            recorder.name_line()
            for tensor in filter(is_hollow, call.results):
                tensor.data = tensor.contiguous()
        self.awaited = None if getattr(call.options, "asyncOp", True) else key
        call.on_delivery = functools.partial(self._record, key, call)
        return False

    def _deliver(self, group: GroupState, call: CollectiveCall, entry: Entry) -> bool:
        if entry.about is None:
            self._deliver_stand_ins(call)
            group.pass_operation(call, None)
            return True
        if [about[0] for about in entry.about] != [describe(one)[0] for one in call.results]:
            return False
        values = [tensor_of(about, part) for about, part in zip(entry.about, entry.parts, strict=True)]
        if any(value.shape != result.shape for value, result in zip(values, call.results, strict=True)):
            return False
        for result, value in zip(call.results, values, strict=True) if call.delivers else ():
            self._stand_ins.overwrite(result, value)
        # Cache the result for the other ranks, whose collective may have been aborted by this rank's failure.
        group.pass_operation(call, values if self._journal.to_last_step <= 0 and call.is_common else None)
        return True

    def _deliver_stand_ins(self, call: CollectiveCall) -> None:
        if call.delivers and call.results and not any(map(is_hollow, call.results)):
            call.deliver(call.alone(1))
        self._stand_ins.mark(call.results, Origin.OWN)

    def _record(self, key: Key, call: CollectiveCall, values: Sequence[Tensor]) -> None:
        journal, self.awaited = self._journal, None
        with self._recorder.unwatched, self._recorder.safeguard:
            for result in call.results if call.delivers else ():
                self._stand_ins.note_overwritten(result)
            size = sum(value.nbytes for value in values)
            is_small = all(value.numel() <= SMALL for value in values)
            is_wanted = size <= BYTES_PER_STEP or not self._recorder.loop.is_in_step
            if is_small or (is_wanted and journal.has_room(size)):
                journal.add(key, Entry(list(map(describe, call.results)), list(map(journal.part_of, values))))
            else:
                journal.add(key, Entry(None))
