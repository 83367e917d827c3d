"""Tests how the journal stores its records, and how a checkpoint saves and restores them."""

import errno
import itertools
import os
import random
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from gosgd.extras.run.journal.frames import Entry, Frame, Key, bytes_of, describe, tensor_of
from gosgd.extras.run.journal.generators import Generators
from gosgd.extras.run.journal.journal import Journal
from gosgd.extras.run.journal.layouts import Layouts
from gosgd.extras.run.journal.store import Archive, Store
from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Position
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import NewerFormatError

FRAMES = 300


class KilledError(Exception):
    pass


def frame(number):
    size = 100_000 if number % 70 == 69 else 500
    return Frame.of(
        number, 2 * number, [(Key(number, "loss.1"), Entry([number], [random.Random(number).randbytes(size)]))]
    )


def write(board, until):
    store = Store(board, 0)
    for number in range(store.continue_writing(), until):
        store.write(frame(number), Frame.of(number, 2 * number, []), None)


def frames(board):
    return list(itertools.takewhile(bool, Store(board, 0).frames()))


def test_a_successor_continues_wherever_its_predecessor_was_killed_between_two_records(tmp_path):
    board, changes = Board(tmp_path / "board", tmp_path / "spill"), itertools.count()

    def kill_now_and_then(name, change):
        if "recent" not in name or next(changes) % 41 == 40:
            raise KilledError

    board.on_change, deaths = kill_now_and_then, 0
    while len(frames(board)) < FRAMES:
        with pytest.raises(KilledError):
            write(board, 2 * FRAMES)
        deaths += 1
    assert frames(board)[:FRAMES] == list(map(frame, range(FRAMES))) and deaths > 10


@pytest.fixture
def saved(tmp_path):
    write(board := Board(tmp_path / "board"), FRAMES)
    archive = Archive(board, tmp_path / "journal")
    archive.write_segments(journals := archive.collect())
    return journals


def restore(tmp_path, journals):
    Archive(board := Board(tmp_path / "later"), tmp_path / "journal").restore(journals, tmp_path / "checkpoint", 0)
    return board


def test_a_resumed_job_continues_the_journal_of_its_checkpoint(tmp_path, saved):
    write(board := restore(tmp_path, saved), FRAMES + 100)
    assert frames(board) == list(map(frame, range(FRAMES + 100)))
    assert Store(board, 0).end() == 2 * (FRAMES + 99)


def test_a_damaged_segment_and_a_later_format_are_refused(tmp_path, saved):
    with pytest.raises(NewerFormatError, match="got journal format version 3, expected at most 2"):
        restore(tmp_path, saved | {"format_version": 3})
    segment = next((tmp_path / "journal").glob("*.segment"))
    segment.write_bytes(segment.read_bytes()[:-1])
    with pytest.raises(UserError, match=f"{segment} is missing or damaged"):
        restore(tmp_path, saved)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.bool, torch.complex64])
def test_a_tensor_keeps_its_bits(dtype):
    tensor = torch.randn(2, 3).to(dtype)
    assert tensor_of(describe(tensor), bytes_of(tensor)).equal(tensor)


def test_generators_draw_the_same_numbers_again_also_from_a_pair_of_normal_numbers():
    def draw():
        return random.gauss(0, 1), np.random.randn(), torch.randn(()).item()

    generators = Generators()
    states, numbers = zip(*[(generators.read(), draw()) for _ in range(4)], strict=True)
    for state, expected in zip(states[::-1], numbers[::-1], strict=True):
        generators.write(state)
        assert draw() == expected


def test_a_container_has_the_same_layout_whatever_the_process_has_seen_before():
    def new_layouts():
        return Layouts(SimpleNamespace(journal=None, stand_ins=None))

    x, y = torch.zeros(2), torch.ones(3)
    values = [[x, y], [y, x], (x, y), [x, x], [x, 1], [x], {"a": x, "b": y}, {"b": x, "a": y}, {1: x}, {True: x}, {}]
    layouts = new_layouts()
    for value in 2 * values:
        layout, first = layouts.take_apart("loader", value), new_layouts().take_apart("loader", value)
        assert layout.structure == first.structure
        assert repr(layout.tree.build(layout.leaves)) == repr(value)


def test_a_record_goes_to_the_shared_memory_if_the_disk_fills_up_while_it_is_written(tmp_path, monkeypatch):
    def write_within_quota(descriptor, data):
        if "spill" in str(Path(f"/proc/self/fd/{descriptor}").readlink()) and os.fstat(descriptor).st_size > 100_000:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return unlimited_write(descriptor, data[:30_000])

    board, unlimited_write = Board(tmp_path / "board", tmp_path / "spill"), os.write
    parts = [random.Random(seed).randbytes(70_000) for seed in range(3)]
    monkeypatch.setattr(os, "write", write_within_quota)
    assert board.put_parts("large", 210_000, iter(parts))
    assert board.get("large") == b"".join(parts) and not list(board.spill.iterdir())


def test_a_journal_is_given_up_at_its_largest_size(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("gosgd.extras.run.journal.journal._MOST_BYTES", 2**20)
    board, own = Board(tmp_path / "board"), SimpleNamespace(position=Position(1, 0, 0))
    journal = Journal(SimpleNamespace(board=board, rank=0, is_extra_worker=False, own=own))
    for tick in range(30):
        journal.add(journal.key("value"), Entry(None, [random.randbytes(100_000)]))
        journal.cut(tick)
    assert sum(map(board.size, board.names())) < 2**20 + 110_000 and caplog.text.count("it exceeds 1 MiB") == 1
    assert Archive(board, tmp_path).collect() is None
