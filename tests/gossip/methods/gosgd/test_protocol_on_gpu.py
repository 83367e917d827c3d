"""The queue protocol on a device: every interleaving, with every possible completion time of copies and merges."""

from functools import partial

import pytest
from explorer_operations import appear, meet, poll, push, push_one_copy, remove_dead
from support.explorer import Explorer
from support.model_transport import Player, Scenario

from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.queue.completion_queue import CompletionQueue

A, B, C = (WorkerId(rank, 0) for rank in range(3))
B1 = WorkerId(1, 1)


def finish(player: Player):
    player.queue.finish()


def held_is_what_the_words_say(ends, ledger):
    for member, end in ends.items():
        assert end.held == ledger.held.get(member, 0)
    return tuple(sorted(end.outcome for end in ends.values() if isinstance(end.outcome, str)))


def explore(programs, founders, **options):
    ended = {member: [*program, finish] for member, program in programs.items()}
    return Explorer(Scenario(ended, founders, late=True, **options), held_is_what_the_words_say).run()


def test_message_is_neither_visible_to_receiver_nor_overwritten_during_gpu_copy():
    programs = {A: [meet, push(1), poll, push(1), poll, push(1)], B: [meet, poll, poll]}
    assert explore(programs, 2, slots=1).states > 500


def test_both_receivers_are_notified_of_message_after_gpu_copy_finishes():
    programs = {A: [meet, push_one_copy, push_one_copy], B: [meet, poll], C: [meet, poll]}
    assert explore(programs, 3, crashes=1, mortal=frozenset({C})).states > 500


def test_push_sum_mass_is_conserved_when_two_workers_push_to_each_other():
    mine = [meet, push(1), poll, push(1)]
    theirs = [meet, push(0), poll, poll]
    assert explore({A: mine, B: theirs}, 2, crashes=1).states > 1000


def test_received_push_sum_mass_is_not_forwarded_before_message_is_acknowledged():
    programs = {A: [meet, push(1)], B: [meet, poll, push(2), poll], C: [meet, poll]}
    assert explore(programs, 3, crashes=1, mortal=frozenset({B})).states > 500


def test_message_returns_to_sender_if_receiver_dies_before_acknowledging():
    programs = {A: [meet, push(1), finish, remove_dead, remove_dead], B: [meet, poll, poll]}
    assert explore(programs, 2, crashes=1, mortal=frozenset({B})).ends > 5


def test_receiver_dying_during_copy_gets_weights_after_restart():
    mine = [meet, push(1), meet, push(1), poll]
    joiner = [appear, meet, poll, poll, finish, lambda player: "fed" if player.fed else "hungry"]
    programs = {A: mine, B: [meet, poll], B1: joiner}
    report = explore(programs, 2, crashes=1, mortal=frozenset({B}), born_later=frozenset({B1}))
    assert ("fed",) in report.outcomes


def test_push_sum_mass_is_accounted_for_when_sender_dies_before_notifying_receiver():
    programs = {A: [meet, push(1), poll, push(1), poll], B: [meet, poll, remove_dead]}
    assert explore(programs, 2, crashes=1, mortal=frozenset({A})).ends > 5


class SaysAtOnce(CompletionQueue):
    """Deliberately broken: announces a message before its copy has finished."""

    def add(self, event, callback):
        callback()
        self.waiting.append((event, partial(int)))


class SaysTheNewestFirst(CompletionQueue):
    """Deliberately broken: runs callbacks newest first, so mass is forwarded before its receipt is acknowledged."""

    def run_completed(self):
        while self.waiting and self.waiting[-1][0].query():
            self.waiting.pop()[1]()


@pytest.mark.parametrize(("broken", "complaint"), [(SaysAtOnce, "torn"), (SaysTheNewestFirst, "balance")])
def test_model_checker_detects_signaling_before_copy_finishes(monkeypatch, broken, complaint):
    monkeypatch.setattr("gosgd.gossip.methods.gosgd.protocol.CompletionQueue", broken)
    programs = {A: [meet, push(1), poll], B: [meet, poll, push(2, whole=True), poll], C: [meet, poll, push(1)]}
    with pytest.raises(AssertionError, match=complaint):
        explore(programs, 3, slots=1)
