"""Tests how a restarted rank recovers the state of its modules. All ranks are simulated in one process."""

import collections
import gc
import random
import sys
import threading
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.extras.run.journal.frames import Entry, Frame, Key, bytes_of
from gosgd.extras.run.journal.journal import Journal
from gosgd.extras.run.journal.stand_ins import Origin, StandIns
from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.state.built_objects import BuiltObjects
from gosgd.extras.run.state.changes import is_scan_due
from gosgd.extras.run.state.earlier_formats import UnnamedRecords
from gosgd.extras.run.state.module_state import Flaw, ModuleState
from gosgd.extras.run.state.own_record import OWN_BYTES, OwnRecord
from gosgd.extras.run.state.recovery_check import RecoveryCheck
from gosgd.extras.run.state.thread_draws import ThreadDraws
from gosgd.gossip.weights.state_tree import from_tree, to_tree

LARGE = OWN_BYTES // 4 + 1


class Rank:
    """A simulated rank. It has a model with the extra attribute `value`, and a frozen teacher model."""

    def __init__(self, board, number, value):
        torch.manual_seed(0)
        self.number, self.is_mid_step, self.stand_ins = number, False, StandIns()
        self.model, self.teacher = nn.BatchNorm1d(2), nn.Linear(2, 2).requires_grad_(False)
        self.model.value = value
        built = BuiltObjects()
        self.register(built)
        self.state = ModuleState(built, board, number, 2, self.stand_ins, lambda: self.is_mid_step)
        self.state.index.models = [self.model]
        self.state.changes.search()

    def register(self, built):
        if self.number == 0:
            built.add(nn.Linear(2, 2), sys._getframe())
        built.add(self.teacher, sys._getframe())

    def begin_step(self, step):
        self.state.changes.begin_step(step, is_scan_due(step - 1, step))
        self.record, self.is_mid_step = self.state.record(begins_step=True), True

    def end_pass(self):
        self.state.changes.poll_in_step(has_updated=False)
        self.state.record(begins_step=False)


@pytest.fixture
def restart(tmp_path):
    """Return a function that simulates a failure of rank 1 in step 5, after rank 0 has finished that step's pass.

    The function returns the failed `Rank`, its restarted replacement, and the snapshot that rank 0 sent.
    """

    def train(make=lambda: None, in_pass=lambda *_: None, after_update=lambda *_: None, replay=lambda _: None):
        board = Board(tmp_path / "board")
        peer, dead, successor = (Rank(board, number, make()) for number in (0, 1, 1))
        for step in range(6):
            for rank in (peer, dead):
                rank.begin_step(step)
                if step < 5 or rank is peer:
                    in_pass(rank, step)
                    rank.end_pass()
                if step < 5:
                    after_update(rank, step)
        replay(successor)
        if dead.record is not None:
            ((_, entry),) = Frame.of(0, 0, [(Key(0, ""), dead.record.entry(bytes_of))]).entries()
            successor.state.restore_own(OwnRecord.of(entry).values(), OwnRecord.of(entry).omitted())
        peer.state.scan()
        snapshot = from_tree(*to_tree(peer.state.read({})))
        successor.state.write(snapshot, {}, is_at_step=True)
        return dead, successor, snapshot

    return train


def assigning(compute):
    return lambda rank, step: setattr(rank.model, "value", compute(rank.number + step))


def test_what_never_changes_is_neither_recorded_nor_sent(restart):
    dead, _, snapshot = restart(lambda: torch.ones(100))
    assert dead.record is None and not snapshot["slots"]


@pytest.mark.parametrize(
    "compute",
    [
        lambda n: n / 7,
        lambda n: np.float32(n),
        lambda n: np.arange(2 * n).reshape(2, n).T,
        lambda n: torch.full((n, 2), n, dtype=torch.bfloat16).T,
        lambda n: (torch.tensor(n), None, [torch.empty(0), torch.ones(n) > 0]),
        lambda n: {"first": collections.deque(range(n), 3), n: torch.Size([n])},
    ],
)
def test_an_attribute_gets_the_value_of_its_own_rank(restart, compute):
    dead, successor, _ = restart(in_pass=assigning(compute))
    assert repr(successor.model.value) == repr(dead.model.value) and not successor.state.flaws


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (torch.Generator, lambda one: torch.rand((), generator=one).item()),
        (lambda: random.Random(0), lambda one: one.gauss(0, 1)),
        (lambda: np.random.RandomState(0), lambda one: one.normal()),
        (lambda: SimpleNamespace(own=np.random.default_rng(0), file=sys.stdout), lambda one: one.own.normal()),
    ],
)
def test_a_generator_in_an_attribute_continues(restart, make, draw):
    dead, successor, _ = restart(make, lambda rank, _: [draw(rank.model.value) for _ in range(1 + rank.number)])
    assert draw(successor.model.value) == draw(dead.model.value) and not successor.state.flaws


@pytest.mark.parametrize("first_step", [0, 3, 5])
def test_buffers_may_begin_to_change_in_any_step(restart, first_step):
    dead, successor, _ = restart(in_pass=lambda rank, step: step >= first_step and rank.model(torch.randn(4, 2)))
    torch.testing.assert_close(successor.model.state_dict(), dead.model.state_dict(), rtol=0, atol=0)
    assert not successor.state.flaws


def test_a_shared_value_of_any_size_comes_from_the_peer_and_costs_no_record(restart):
    def average(rank, step):
        rank.model.value.data += step
        rank.teacher.weight.data += step > 2

    def replay(rank):
        rank.stand_ins.mark(rank.teacher.parameters(), Origin.COMMON)

    dead, successor, _ = restart(lambda: torch.zeros(LARGE), after_update=lambda r, s: average(r, s + 1), replay=replay)
    assert successor.model.value.equal(dead.model.value) and successor.teacher.weight.equal(dead.teacher.weight)
    assert dead.record is None and not successor.state.flaws and not successor.stand_ins


@pytest.mark.parametrize(
    ("in_pass", "flaw"),
    [
        (assigning(lambda n: torch.full((LARGE,), n)), Flaw.NOT_SHARED),
        (assigning(lambda n: set(range(n))), Flaw.NOT_SHARED),
        (lambda rank, step: rank.model.value.data.add_(rank.number), Flaw.NOT_SHARED),
        (lambda rank, step: rank.model.value.data.add_(step == 3), Flaw.NOT_SHARED),
        (lambda rank, step: rank.model.value.data.add_(1), Flaw.MID_STEP),
    ],
    ids=["too large", "opaque", "on one rank", "never compared", "changed by the peer's pass"],
)
def test_a_value_that_is_out_of_reach_is_named(restart, in_pass, flaw):
    assert restart(lambda: torch.zeros(LARGE), in_pass)[1].state.end_replay() == {"0.value": flaw}


def test_a_tensor_that_the_script_has_replaced_is_not_written_to(restart):
    first = torch.zeros(2)
    _, successor, _ = restart(lambda: first, assigning(lambda n: first + n))
    assert successor.model.value.tolist() == [5, 5] and first.tolist() == [0, 0]


def test_a_module_that_the_script_drops_is_freed(tmp_path):
    rank = Rank(Board(tmp_path), 0, None)
    rank.teacher.owner = SimpleNamespace(module=rank.teacher)
    rank.begin_step(0)
    weight, rank.teacher = weakref.ref(rank.teacher.weight), None
    gc.collect()
    assert weight() is None
    rank.end_pass()
    rank.begin_step(1)
    assert list(rank.state.index.modules) == ["0"]


@pytest.mark.parametrize(
    ("draw", "is_global"),
    [
        (lambda: torch.randn(2), True),
        (lambda: np.random.rand(), True),
        (lambda: random.choice(range(9)), True),
        (lambda: torch.randn(2, generator=torch.Generator()), False),
    ],
)
def test_a_thread_that_draws_from_a_global_generator_is_named(request, caplog, draw, is_global):
    request.addfinalizer(lambda: threading.setprofile(None))
    (draws := ThreadDraws(lambda: False)).install()
    (thread := threading.Thread(target=draw)).start()
    thread.join()
    draws.report(1)
    assert ("test_module_state.py" in caplog.text) == is_global


def test_the_unnamed_buffers_and_numbers_of_journal_version_1_are_assigned_by_their_order():
    model = nn.Sequential(nn.BatchNorm1d(2))
    vectors = [torch.tensor([1.0, 2.0, 3.0, 4.0]), torch.tensor([7])]
    entry = Entry([[["float32", [4]], ["int64", [1]]], [[2, 0.5]]], list(map(bytes_of, vectors)))
    found = {name: one.value.restore(None, False, None) for name, one in UnnamedRecords(model).values(entry, 0).items()}
    assert found.pop("0.0.momentum") == 0.5
    expected = {"0.0.running_mean": [1, 2], "0.0.running_var": [3, 4], "0.0.num_batches_tracked": 7}
    assert {name: one.tolist() for name, one in found.items()} == expected


@pytest.mark.parametrize(("loss", "is_deviation"), [(2.000001, False), (2.001, True)])
def test_a_repeated_pass_is_compared_with_the_loss_of_the_predecessor(tmp_path, caplog, loss, is_deviation):
    own = SimpleNamespace(position=Position(1, 0, 3))
    ranks = SimpleNamespace(board=Board(tmp_path), rank=0, own=own, is_extra_worker=False)
    RecoveryCheck(ranks, journal := Journal(ranks), None).check_loss(torch.tensor(2.0), trains=True)
    journal.cut(7)
    RecoveryCheck(ranks, Journal(ranks), None).check_loss(torch.tensor(loss), trains=False)
    assert (f"got the loss {loss} instead of 2;" in caplog.text) == is_deviation


def test_the_state_of_a_module_whose_line_was_edited_is_not_dropped_silently(restart, tmp_path):
    _, _, snapshot = restart(after_update=lambda rank, _: rank.teacher.bias.add_(1))

    class Edited(Rank):
        def register(self, objects):
            objects.add(self.teacher, sys._getframe())

    resumed = Edited(Board(tmp_path / "later"), 0, None)
    resumed.state.write(snapshot, {}, is_at_step=True)
    assert [flaw.name for flaw in resumed.state.flaws.values()] == ["NO_MODULE"]
