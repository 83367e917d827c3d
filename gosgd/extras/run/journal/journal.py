"""The journal of one rank, which records entries during training and looks them up during a replay.

Entries are flushed at *cuts*: the start of each step, and each gradient all-reduce. A restarted script finds all
entries up to the last cut, and computes everything after it. Each cut has a sequence number, its *tick*.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.journal.frames import OPEN, Entry, Frame, Key, bytes_of
from gosgd.extras.run.journal.store import Store
from gosgd.extras.run.ranks.journal_names import ALL_JOURNALS, journal_prefix
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import END, START
from gosgd.utils.safeguard import Safeguard

_log = logging.getLogger("gosgd")
BEFORE_TRAINING = -1
"""The position of entries that are recorded before the first step."""
LARGE_BYTES, BYTES_PER_STEP = 2**26, 2**14
"""The budget for recording large values: its maximum, and the amount by which each step refills it."""
_MOST_BYTES, _MOST_BYTES_PER_PASS = 2**28, 2**15
"""The journal is dropped if it exceeds `_MOST_BYTES` plus `_MOST_BYTES_PER_PASS` for each backward pass."""
_MAX_PASSING_ENTRIES = 256
_PASSING_BYTES = 2**14
"""Held entries up to this total size are stored together with the passing entries, which saves a write."""
_AHEAD_POSITIONS = 2**11
"""`find_ahead` searches only if the replay is within this many positions of the last recorded step."""
_MAX_PUBLISHED_FRAMES = 8
"""Maximum number of frames that `publish` writes between two cuts. More would overwrite the frames of recent steps."""
_POSITIONS_AFTER_CUT = 3
"""A backward pass advances the position by at most 2, and the optimizer step by 1."""
_INCOMPLETE = "incomplete"
_PEER_TIMEOUT_S = 5.0
"""How long to wait for a peer to record a value that this rank's journal lacks."""


def tick_of_step(position: int) -> int:
    """Return the tick of the cut at the start of the step that begins at `position`."""
    return 2 * position


def tick_of_all_reduce(position: int) -> int:
    """Return the tick of the gradient all-reduce in the backward pass that begins at `position`."""
    return 2 * position + 1


def _position_of(tick: int) -> int:
    return tick // 2


def _begins_step(tick: int) -> bool:
    return tick == tick_of_step(_position_of(tick))


def _size_of(entries: Iterable[Entry]) -> int:
    return sum(part.nbytes if isinstance(part, Tensor) else len(part) for entry in entries for part in entry.parts)


class _Cut:
    """The entries between two cuts. They can be written once `events` show that their GPU copies are complete."""

    def __init__(self) -> None:
        self.tick = OPEN
        self.lasting: list[tuple[Key, Entry]] = []
        self.passing: deque[tuple[Key, Entry]] = deque(maxlen=_MAX_PASSING_ENTRIES)
        self.held: dict[Key, Entry] = {}
        self.events: dict[Any, Any] = {}


class _EntryReader:
    """Reads a rank's lasting entries in order, keeping only those near the current position in memory."""

    def __init__(self, store: Store) -> None:
        self._frames = store.frames()
        self._next: Frame | None = None
        self._entries: dict[Key, Entry] = {}
        self.tick = OPEN  # the tick of the latest frame read so far

    @property
    def is_ahead(self) -> bool:
        """Whether the last `find` stopped at a frame of a later position, rather than at the end of the journal."""
        return self._next is not None

    def find(self, key: Key) -> Entry | None:
        if self._next is not None and self._next.first > key.position:
            return self._entries.get(key)
        while (frame := self._next or next(self._frames)) is not None:
            self._next, self.tick = frame, max(self.tick, frame.tick)
            if frame.first > key.position:
                break
            self._next = None
            if frame.last >= key.position:
                self._entries = {old: one for old, one in self._entries.items() if old.position >= key.position}
                self._entries.update(frame.entries())
        return self._entries.get(key)


class Journal:
    """The journal of this process's rank.

    *Lasting* entries are kept for the whole job. *Passing* entries are kept only for the last steps. *Held* entries are
    large, and are kept for only a few cuts.

    Attributes:
        end: the last tick that an earlier process of this rank recorded.
        replays: whether the script has yet to reach `end`. Nothing is recorded until it does.
        horizon: in a resumed job, the tick at which all ranks end their replay. Otherwise `END`.
        on_overflow: called when a value exceeds the budget for large values.
        has_failed: whether the journal has been dropped, after which nothing is written.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._store = Store(ranks.board, ranks.rank)
        self._reader = _EntryReader(self._store)
        self._peers: dict[int, _EntryReader] = {}
        self._recent: dict[Key, Entry] = {}
        self._open = _Cut()
        self._unwritten: deque[_Cut] = deque()
        self._number: int | None = None
        self._counted_at = BEFORE_TRAINING
        self._counts: dict[str, int] = {}
        self._room = LARGE_BYTES
        self._last_step = self._published = 0
        self.tick = self.end = OPEN
        self.horizon = END
        self.replays = False
        self.has_failed = self._store.has_failed()
        self._safeguard = Safeguard(self.give_up)
        self.on_overflow: Callable[[], None] = lambda: None

    @property
    def position(self) -> int:
        """The script's `Position.step`, or `BEFORE_TRAINING`."""
        position = self._ranks.own.position
        return BEFORE_TRAINING if position == START else position.step

    def key(self, place: str) -> Key:
        """Return the key for the next value that the script sees at the call site `place`."""
        if (position := self.position) != self._counted_at:
            self._counted_at, self._counts = position, {}
        count = self._counts[place] = self._counts.get(place, 0) + 1
        return Key(position, f"{place}.{count}")

    # ---- replay

    def begin_replay(self, horizon: int = END) -> None:
        """Begin a replay: load what earlier processes of this rank have recorded, up to the tick `horizon`."""
        self._ranks.board.fetch(journal_prefix(self._ranks.rank))
        self.end, self.horizon = min(self._store.end(), horizon), horizon
        self.replays = self.end != OPEN
        self._reader = _EntryReader(self._store)
        frames = (*self._store.passing(), *self._store.held())
        steps = [_position_of(frame.tick) for frame in frames if _begins_step(frame.tick) and frame.tick <= self.end]
        self._last_step = max(steps, default=0)
        self._recent = {key: entry for frame in sorted(frames) for key, entry in frame.entries()}
        if self.replays:
            self._open = _Cut()

    def end_replay(self) -> None:
        """End the replay, and ignore anything that an earlier process recorded after the current cut."""
        self.replays, self.end = False, min(self.end, self.tick)

    def note_left_behind(self) -> None:
        """Mark the current cut as the end of this rank's own entries, because the job has continued without it."""
        self.end, self._last_step = max(0, self.tick), self.position

    def forget(self) -> None:
        """Free the memory that only a replay needs."""
        self._reader, self._peers, self._recent, self.horizon = _EntryReader(self._store), {}, {}, END

    @property
    def is_resumed(self) -> bool:
        """Whether this replay belongs to a resumed job, in which all ranks replay together."""
        return self.horizon != END

    @property
    def is_past_end(self) -> bool:
        """Whether the script has passed the last step for which this rank's journal can have entries."""
        return self.end == OPEN or self.position > _position_of(self.end) + _POSITIONS_AFTER_CUT

    @property
    def to_last_step(self) -> int:
        """The number of positions left until the last step that this rank had started before the replay."""
        return self._last_step - self.position

    def find(self, key: Key) -> Entry | None:
        """Return the recorded entry for `key`, or None if there is none or the script is not replaying."""
        return (self._recent.get(key) or self._reader.find(key)) if self.replays else None

    def find_recent(self, key: Key) -> Entry | None:
        """Like `find`, but search only the passing and held entries."""
        return self._recent.get(key) if self.replays else None

    def find_ahead(self, name: str) -> Entry | None:
        """Return the first passing entry called `name` at or after the current position, or None."""
        if self.to_last_step > _AHEAD_POSITIONS:
            return None
        keys = [key for key in self._recent if key.name == name and key.position >= self.position]
        return self._recent[min(keys)] if keys else None

    def find_held(self, rank: int, key: Key) -> Entry | None:
        """Return the latest held or passing entry for `key` in the journal of `rank`, or None."""
        self._ranks.board.fetch(journal_prefix(rank))
        store = Store(self._ranks.board, rank)
        frames = sorted(one for one in (*store.passing(), *store.held()) if one.first <= key.position <= one.last)
        found = (entry for frame in frames for at, entry in frame.entries() if at == key)
        return next(reversed(list(found)), None)

    def find_elsewhere(self, key: Key, waits: bool = False) -> tuple[int, Entry] | None:
        """Search all journals for `key`, and return the rank and its entry, or None.

        This rank's journal is searched too, because `publish` may have written entries after the last complete flush.
        With `waits`, wait briefly for ranks that have not reached this point yet.
        """
        ranks, deadline = self._ranks, time.monotonic() + _PEER_TIMEOUT_S
        found: list[tuple[int, Entry]] = []

        def search() -> bool:
            for rank, reader in self._readers():
                if (entry := reader.find(key)) is not None:
                    found.append((rank, entry))
                    return True
            return False

        def is_decided() -> bool:
            if search():
                return True
            if not any(reader.is_ahead for reader in self._peers.values()):
                ranks.board.fetch(ALL_JOURNALS)
                if search():
                    return True
            behind = [rank for rank, reader in self._peers.items() if reader.tick <= self.tick]
            is_coming = waits and len(behind) == len(self._peers) and time.monotonic() < deadline
            return not (is_coming and any(ranks.responds(rank, ranks.status(rank)) for rank in behind))

        ranks.wait(is_decided)
        return found[0] if found else None

    def _readers(self) -> Iterator[tuple[int, _EntryReader]]:
        ranks = self._ranks
        if not self.is_past_end:
            yield ranks.rank, self._reader
        for rank in range(ranks.size):
            if rank != ranks.rank:
                if rank not in self._peers:
                    self._peers[rank] = _EntryReader(Store(ranks.board, rank))
                yield rank, self._peers[rank]

    @property
    def is_incomplete(self) -> bool:
        """Whether a value at this position exceeded the budget, so that the replay must recompute the evaluation."""
        return self.find(Key(self.position, _INCOMPLETE)) is not None

    # ---- recording

    def add(self, key: Key, entry: Entry) -> None:
        """Add an entry that is kept for the whole job. Does nothing in a replay."""
        if not self.replays:
            self._open.lasting.append((key, entry))

    def add_passing(self, key: Key, entry: Entry) -> None:
        """Add an entry that is kept only for the last steps. Does nothing in a replay."""
        if not self.replays:
            self._open.passing.append((key, entry))

    def hold(self, key: Key, entry: Entry) -> None:
        """Add a large entry that is kept for a few cuts. It replaces unwritten held entries of earlier positions."""
        held = self._open.held
        if not self.replays:
            if held and next(iter(held)).position != key.position:
                held.clear()
            held[key] = entry

    def give_up(self, reason: str) -> None:
        """Stop recording permanently, and warn that a restart will not be exact."""
        if not self.has_failed:
            self.has_failed = True
            self._store.mark_failed()
            _log.warning(
                "the recovery log of rank %d has failed (%s); the job continues, but a restart or a resume will not be"
                " exact",
                self._ranks.rank,
                reason,
            )

    def mark_incomplete(self) -> None:
        """Record that a value at this position exceeded the budget, so that a replay has to recompute it."""
        if self.key(_INCOMPLETE).name.endswith(".1"):
            self.add(Key(self.position, _INCOMPLETE), Entry(None))

    def has_room(self, size: int) -> bool:
        """Reserve `size` bytes of the budget for large values, and return whether they were available."""
        if size > self._room:
            self.on_overflow()
            return False
        self._room -= size
        return True

    def part_of(self, tensor: Tensor) -> Any:
        """Copy a tensor's current values to host memory for an `Entry`, without synchronizing with its device."""
        if tensor.is_conj() or tensor.is_neg() or not tensor.is_contiguous():
            tensor = tensor.detach().resolve_conj().resolve_neg().contiguous()
        if tensor.is_cpu:
            return bytes_of(tensor)
        copy = tensor.detach().to("cpu", non_blocking=True)
        stream = torch.accelerator.current_stream(tensor.device)
        self._open.events[stream] = stream.record_event(self._open.events.get(stream))
        return copy

    # ---- cuts

    def cut(self, tick: int) -> None:
        """Flush the entries since the last cut. In a replay, check instead whether the recording ends here."""
        self.tick = tick
        if self.replays:
            self.replays = tick < self.end
            return
        if _begins_step(tick):
            self._room = min(LARGE_BYTES, self._room + BYTES_PER_STEP)
        self._open.tick = tick
        self._unwritten.append(self._open)
        self._open, self._published = _Cut(), 0
        self.write()

    def publish(self) -> None:
        """Write the lasting entries now instead of at the next cut, so that a restarted rank can read them."""
        # Do not write before the first cut: a resumed job has not yet restored the frames that precede this one.
        if self._open.lasting and self._published < _MAX_PUBLISHED_FRAMES and self.tick != OPEN:
            since = _Cut()
            since.lasting, since.events = self._open.lasting, dict(self._open.events)
            self._open.lasting = []
            self._published += 1
            self._unwritten.append(since)
        self.write()

    def write(self, waits: bool = False) -> None:
        """Write the cuts whose values have been copied from the device. With `waits`, wait for all copies."""
        if self.has_failed:
            self._open = _Cut()
            self._unwritten.clear()
        elif self._unwritten:
            with self._safeguard:
                self._write_cuts(waits)
            if self._store.segment_bytes > (limit := _MOST_BYTES + _MOST_BYTES_PER_PASS * (self.position // 2)):
                self.give_up(f"it exceeds {limit // 2**20:,} MiB")

    def _write_cuts(self, waits: bool) -> None:
        while self._unwritten:
            cut = self._unwritten[0]
            for event in cut.events.values():
                if waits:
                    event.synchronize()
                elif not event.query():
                    return
            self._unwritten.popleft()
            if self._ranks.is_extra_worker:  # an extra worker is never restarted
                continue
            if (number := self._number) is None:
                number = self._store.continue_writing()
                self._ranks.board.make_room = lambda: self.give_up("the shared memory is full")
            is_large = bool(cut.held) and _size_of(cut.held.values()) > _PASSING_BYTES
            held = Frame.of(number, cut.tick, cut.held.items()) if is_large else None
            passing = Frame.of(number, cut.tick, cut.passing if is_large else (*cut.passing, *cut.held.items()))
            self._store.write(Frame.of(number, cut.tick, cut.lasting), passing, held)
            self._number = number + 1

    def end_of(self, rank: int) -> int:
        """Return the last tick for which the journal of `rank` is complete."""
        return Store(self._ranks.board, rank).end()

    def will_reach(self, rank: int, tick: int) -> bool:
        """Return whether the journal of `rank` is still being recorded and has not reached `tick` yet."""
        store = Store(self._ranks.board, rank)
        if store.end() < tick:
            self._ranks.board.fetch(ALL_JOURNALS)
        return not store.has_failed() and store.end() < tick
