"""The journal of one rank, which adds entries while it trains and looks them up while it replays.

Entries are written at *cuts*: the beginning of a step, and each all-reduce of gradients. A restarted script has all
entries up to the last cut, and computes what comes after it. A *tick* orders the cuts.
"""

from __future__ import annotations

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
"""The position of entries from before the first step."""
LARGE_BYTES, BYTES_PER_STEP = 2**26, 2**14
"""Large values are recorded up to the first size, and every step makes room for the second."""
_MOST_BYTES, _MOST_BYTES_PER_PASS = 2**28, 2**15
"""A journal is given up if it exceeds the first size, plus the second for each backward pass."""
_PASSING_ENTRIES = 256
_PASSING_BYTES = 2**14
"""Held entries up to this size are stored in the record of the recent steps, which saves a write."""
_AHEAD_POSITIONS = 2**11
"""The largest distance between the position of a passing entry and the last recorded step."""
_PUBLISHED_FRAMES = 8
"""The most frames that are written early between two cuts. More would overwrite those of the last steps."""
_POSITIONS_AFTER_CUT = 3
"""A backward pass advances the position by at most 2, and its update by 1."""
_INCOMPLETE = "incomplete"
_PEER_S = 5.0
"""The longest wait for a peer that has yet to record a value which this rank lacks."""


def tick_of_step(position: int) -> int:
    """Return the tick of the step that begins at a position."""
    return 2 * position


def tick_of_all_reduce(position: int) -> int:
    """Return the tick of the backward pass that begins at a position."""
    return 2 * position + 1


def _position_of(tick: int) -> int:
    return tick // 2


def _begins_step(tick: int) -> bool:
    return tick == tick_of_step(_position_of(tick))


def _size_of(entries: Iterable[Entry]) -> int:
    return sum(part.nbytes if isinstance(part, Tensor) else len(part) for entry in entries for part in entry.parts)


class _Cut:
    """The entries between two cuts, which can be written once their copies from the GPU are complete."""

    def __init__(self) -> None:
        self.tick = OPEN
        self.lasting: list[tuple[Key, Entry]] = []
        self.passing: deque[tuple[Key, Entry]] = deque(maxlen=_PASSING_ENTRIES)
        self.held: dict[Key, Entry] = {}
        self.events: dict[Any, Any] = {}


class _EntryReader:
    """Goes through the lasting entries of a rank, and has only those near the current position in memory.

    Attributes:
        tick: of the last frame that it has seen.
    """

    def __init__(self, store: Store) -> None:
        self._frames = store.frames()
        self._next: Frame | None = None
        self._entries: dict[Key, Entry] = {}
        self.tick = OPEN

    @property
    def is_ahead(self) -> bool:
        """Whether the last `find` has stopped at a frame of a later position, and not at the end of the journal."""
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

    An entry is *lasting*, or *passing* if only the last steps need it, or *held* if it is too large even for those.

    Attributes:
        end: the tick up to which an earlier process has recorded.
        replays: whether the script has not come that far. It then adds nothing.
        horizon: the tick from which on all ranks of a resumed job work together again.
        on_overflow: is called when a large value does not fit.
        has_failed: whether it has been given up, and writes nothing.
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
        """Return the key of the next value that the script sees at a place."""
        if (position := self.position) != self._counted_at:
            self._counted_at, self._counts = position, {}
        count = self._counts[place] = self._counts.get(place, 0) + 1
        return Key(position, f"{place}.{count}")

    # ---- repeating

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
        """End the replay, and ignore what an earlier process has recorded after the current cut."""
        self.replays, self.end = False, min(self.end, self.tick)

    def note_left_behind(self) -> None:
        """Mark the current cut as the end of this rank's own entries, because the job has gone on without it."""
        self.end, self._last_step = max(0, self.tick), self.position

    def forget(self) -> None:
        """Free all that only a replay needs."""
        self._reader, self._peers, self._recent, self.horizon = _EntryReader(self._store), {}, {}, END

    @property
    def is_resumed(self) -> bool:
        """Whether this replay is that of a resumed job, in which all ranks replay together."""
        return self.horizon != END

    @property
    def is_past_end(self) -> bool:
        """Whether the script has passed the last step for which this rank's journal can have entries."""
        return self.end == OPEN or self.position > _position_of(self.end) + _POSITIONS_AFTER_CUT

    @property
    def to_last_step(self) -> int:
        """The number of positions from the current one to the last step that this rank has begun before."""
        return self._last_step - self.position

    def find(self, key: Key) -> Entry | None:
        """Return the recorded entry with a key, or None if there is none or this is no replay."""
        return (self._recent.get(key) or self._reader.find(key)) if self.replays else None

    def find_recent(self, key: Key) -> Entry | None:
        """Return a passing or held entry like `find`."""
        return self._recent.get(key) if self.replays else None

    def find_ahead(self, name: str) -> Entry | None:
        """Return the first passing entry with a name that is not of an earlier position."""
        if self.to_last_step > _AHEAD_POSITIONS:
            return None
        keys = [key for key in self._recent if key.name == name and key.position >= self.position]
        return self._recent[min(keys)] if keys else None

    def find_held(self, rank: int, key: Key) -> Entry | None:
        """Return a held entry of any rank."""
        self._ranks.board.fetch(journal_prefix(rank))
        store = Store(self._ranks.board, rank)
        frames = sorted(one for one in (*store.passing(), *store.held()) if one.first <= key.position <= one.last)
        found = (entry for frame in frames for at, entry in frame.entries() if at == key)
        return next(reversed(list(found)), None)

    def find_elsewhere(self, key: Key, waits: bool = False) -> tuple[int, Entry] | None:
        """Return a rank that has an entry, and that entry. This rank may have one after its last cut.

        Args:
            waits: whether to wait for ranks that have yet to come here.
        """
        ranks, deadline = self._ranks, time.monotonic() + _PEER_S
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
        """Whether a large value of this position has not fitted, so that its evaluation has to be computed again."""
        return self.find(Key(self.position, _INCOMPLETE)) is not None

    # ---- recording

    def add(self, key: Key, entry: Entry) -> None:
        """Add an entry that stays for the whole job. A replay adds nothing."""
        if not self.replays:
            self._open.lasting.append((key, entry))

    def add_passing(self, key: Key, entry: Entry) -> None:
        """Add an entry that only a replay of the last steps needs."""
        if not self.replays:
            self._open.passing.append((key, entry))

    def hold(self, key: Key, entry: Entry) -> None:
        """Add a large entry that stays for a few cuts. It replaces unwritten ones of earlier positions."""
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
        """Record that a large value of this position has not fitted, so that a replay has to compute it."""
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
        """Return the current values of a tensor for an entry, without a wait for its device."""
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
        """Write the entries since the last cut. In a replay, check instead whether the recorded ones end here."""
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
        # Before the first cut, a resumed job has yet to restore the frames that this one would follow.
        if self._open.lasting and self._published < _PUBLISHED_FRAMES and self.tick != OPEN:
            since = _Cut()
            since.lasting, since.events = self._open.lasting, dict(self._open.events)
            self._open.lasting = []
            self._published += 1
            self._unwritten.append(since)
        self.write()

    def write(self, waits: bool = False) -> None:
        """Write the cuts whose values have arrived from the device, or wait for all."""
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
            if self._ranks.is_extra_worker:  # it is never restarted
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
        """Return the tick up to which a rank has written all entries."""
        return Store(self._ranks.board, rank).end()

    def will_reach(self, rank: int, tick: int) -> bool:
        """Return whether the journal of a rank works, and has not been written up to a tick yet."""
        store = Store(self._ranks.board, rank)
        if store.end() < tick:
            self._ranks.board.fetch(ALL_JOURNALS)
        return not store.has_failed() and store.end() < tick
