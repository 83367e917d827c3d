"""The queue protocol under every interleaving of two and three workers, with a crash at every point."""

import pytest
from explorer_operations import appear, meet, poll, push, push_one_copy, remove_dead
from support.explorer import Explorer
from support.model_transport import Player, Scenario

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, TOTAL_MASS
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

A, B, C, A1, B1, C1 = (WorkerId(rank, generation) for generation in (0, 1) for rank in range(3))


def say(outcome: str):
    return lambda player: outcome


def feed(player: Player):
    """Send weights to joining workers, except to those that appear to have a message already."""
    player.algorithm.send_first_weights(player.messages + 1)


def attempt(player: Player):
    outcome = player.algorithm.try_to_leave(player.messages + 1)
    return None if outcome is None else "last" if outcome else "gone"


def leave(attempts: int):
    return [*[attempt] * attempts, say("gave up")]


def join(polls: int):
    """Return the program of a worker that joins without weights or mass and polls for its first message."""
    return [appear, meet, *[poll] * polls, lambda player: "fed" if player.fed else "hungry"]


def mint(player: Player):
    player.algorithm.replenish()


def begin(player: Player):
    """Restart training from this joining worker if no peer has weights."""
    queue = player.queue
    joining = player.transport.words[control_block.STATE] == State.JOINING
    if joining and first_weights.weights_are_lost(queue) and first_weights.must_restart_training(queue):
        player.transport.words[control_block.STATE] = State.ACTIVE
        player.algorithm.replenish()
        return "began"
    return None


def held_is_what_the_words_say(ends, ledger):
    for member, end in ends.items():
        assert end.held == ledger.held.get(member, 0)
    outcomes = tuple(sorted(end.outcome for end in ends.values() if isinstance(end.outcome, str)))
    assert outcomes.count("last") <= 1
    return outcomes


def explore(programs, founders, check_end=held_is_what_the_words_say, **options):
    return Explorer(Scenario(programs, founders, **options), check_end).run()


def test_push_sum_mass_is_conserved_when_two_workers_push_to_each_other():
    mine = [meet, push(1), poll, push(1), poll]
    theirs = [meet, push(0), poll, push(0), poll]
    assert explore({A: mine, B: theirs}, 2, crashes=1).states > 1000


def test_in_flight_message_is_recovered_when_sender_or_receiver_dies():
    mine = [meet, push(1), remove_dead, push(1), remove_dead]
    theirs = [meet, poll, push(0), remove_dead, poll]
    assert explore({A: mine, B: theirs}, 2, crashes=2).ends > 10


def test_message_buffer_is_not_reused_before_it_is_read():
    mine = [meet, push(1), push(1), poll, push(1)]
    assert explore({A: mine, B: [meet, poll, poll, poll]}, 2, slots=1).ends > 10


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_worker_in_ring_dies():
    programs = {A: [meet, push(1), poll, remove_dead], B: [meet, push(2), poll], C: [meet, push(0), poll]}
    assert explore(programs, 3, crashes=1).states > 10_000


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_the_receiver_of_two_senders_dies():
    programs = {A: [meet, push(1), remove_dead], B: [meet, poll, poll], C: [meet, push(1), remove_dead]}
    assert explore(programs, 3, crashes=1).ends > 10


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_unread_message_forces_new_send_buffer():
    """B reads late or fails while A's only slot is in use, so A must use a new slot or skip the message."""
    mine = [meet, push(1), push(2), push(2), remove_dead, push(2)]
    programs = {A: mine, B: [meet, poll], C: [meet, poll, poll]}
    assert explore(programs, 3, crashes=1, slots=1, mortal=frozenset({B, C})).states > 1000


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_on_crash_when_two_receivers_share_a_buffer():
    programs = {A: [meet, push_one_copy, push_one_copy, remove_dead], B: [meet, poll], C: [meet, poll]}
    assert explore(programs, 3, crashes=1).states > 1000


@pytest.mark.slow
def test_push_sum_mass_is_conserved_when_two_receivers_share_buffers_of_chunked_message():
    programs = {A: [meet, push_one_copy], B: [meet, poll], C: [meet, poll]}
    assert explore(programs, 3, crashes=0, blocks=2, slots=3).states > 1000


def test_push_sum_mass_is_accounted_for_during_temporary_partition():
    programs = {A: [meet, push(1), remove_dead, poll, push(1)], B: [meet, poll, push(0), remove_dead]}
    assert explore(programs, 2, crashes=1, cut=True).ends > 10


@pytest.mark.slow
def test_restarted_worker_ignores_stale_messages_and_receives_weights():
    mine = [meet, push(1), meet, push(1), poll, meet, push(1)]
    programs = {A: mine, B: [meet, push(0), poll], B1: join(3)}
    report = explore(programs, 2, crashes=1, mortal=frozenset({B}), born_later=frozenset({B1}))
    assert ("fed",) in report.outcomes


def test_push_sum_mass_is_accounted_for_when_restarted_worker_dies_fetching_weights():
    mine = [meet, push(1), meet, push(1), remove_dead]
    programs = {A: mine, B: [meet], B1: join(2)}
    options = {"crashes": 2, "mortal": frozenset({B, B1}), "born_later": frozenset({B1})}
    assert explore(programs, 2, **options).ends > 10


@pytest.mark.slow
def test_sender_reclaims_unread_message_after_receiver_restarts_twice_unnoticed():
    """While A is suspended, B and its restart run and fail, with or without reading A's message or sending one."""
    mine = [meet, push(1), meet, push(1), meet, push(1)]
    programs = {A: mine, B: [meet, poll], B1: [*join(1)[:-1], push(0)], WorkerId(1, 2): join(1)}
    options = {"mortal": frozenset({B, B1}), "born_later": frozenset({B1, WorkerId(1, 2)})}
    report = explore(programs, 2, crashes=2, **options)
    assert ("fed",) in report.outcomes


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_joining_worker_or_its_weight_source_dies():
    feeder = [meet, feed, remove_dead]
    report = explore({A: feeder, B: feeder, C: join(2)}, 2, crashes=1, born_later=frozenset({C}))
    assert {("fed",), ("hungry",), ()} <= report.outcomes


@pytest.mark.slow
def test_worker_killed_while_joining_receives_weights_after_restart():
    feeder = [meet, feed, meet, feed]
    programs = {A: feeder, B: [meet, feed, remove_dead], C: join(1), C1: join(1)}
    report = explore(programs, 2, crashes=1, mortal=frozenset({C}), born_later=frozenset({C, C1}))
    assert ("fed",) in report.outcomes


def test_push_sum_mass_forwarded_by_new_worker_is_accounted_for_under_crashes():
    programs = {A: [meet, feed, poll, remove_dead], B1: [*join(1)[:-1], push(0), remove_dead], B: []}
    options = {"dead": frozenset({B}), "born_later": frozenset({B1})}
    assert explore(programs, 2, crashes=2, mortal=frozenset({A, B1}), **options).ends > 10


def spoil(player: Player):
    player.diverged = True


def heal(player: Player):
    player.diverged = False


def join_again(player: Player):
    player.queue.finish()
    player.queue.status.join_again()


def finish(player: Player):
    player.queue.finish()


@pytest.mark.parametrize("late", [False, True])
def test_message_with_diverged_weights_is_not_delivered(late):
    mine = [meet, spoil, push(1), poll, finish, heal, push(1), poll, finish]
    theirs = [meet, push(0), poll, finish]
    assert explore({A: mine, B: theirs}, 2, crashes=1, late=late).ends > 10


def test_rejoining_worker_keeps_its_push_sum_mass_and_receives_weights_again():
    def state(player: Player):
        return "active" if player.queue.status.state == State.ACTIVE else "joining"

    def feed_unless_unread(player: Player):
        (peer,) = player.queue.peers
        owed = peer.state() == State.JOINING and player.queue.has_read(peer)
        sent = player.queue.counters.sent
        feed(player)
        assert player.queue.counters.sent > sent or not owed or peer.state() == State.ACTIVE

    programs = {A: [meet, push(1), feed_unless_unread, poll], B: [meet, poll, push(0), join_again, poll, state]}
    assert {("active",), ("joining",)} <= explore(programs, 2, crashes=1, process_steps=1).outcomes


@pytest.mark.slow
def test_last_worker_holds_all_push_sum_mass_after_all_workers_leave():
    def end(ends, ledger):
        results = tuple(one.outcome for one in ends.values())
        if "gave up" not in results:
            assert sorted(results) == ["gone", "last"]
            assert [one.held for one in ends.values() if one.outcome == "last"] == [TOTAL_MASS]
        return results

    programs = {A: [meet, *leave(4)], B: [meet, push(0), *leave(4)]}
    assert {("last", "gone"), ("gone", "last")} <= explore(programs, 2, end, crashes=0).outcomes


@pytest.mark.slow
def test_one_worker_ends_with_all_weight_chunks_when_workers_leave_concurrently():
    """With one slot, handing over both blocks takes two attempts, and the other worker may start leaving in between."""

    def end(ends, ledger):
        assert [one.held for one in ends.values() if one.outcome == "last"] in ([], [TOTAL_MASS])
        return held_is_what_the_words_say(ends, ledger)

    report = explore({A: [meet, *leave(3)], B: [meet, *leave(3)]}, 2, end, crashes=0, blocks=2, slots=1)
    assert ("gone", "last") in report.outcomes


def test_joining_worker_is_active_only_after_receiving_all_weight_chunks():
    def state(player: Player):
        active = player.transport.words[control_block.STATE] == State.ACTIVE
        assert active == all(player.algorithm.masses)
        return "active" if active else "joining"

    programs = {A: [meet, feed, remove_dead, feed], B: [], B1: [*join(2)[:-1], state]}
    options = {"dead": frozenset({B}), "born_later": frozenset({B1}), "mortal": frozenset({B1})}
    outcomes = explore(programs, 2, crashes=2, blocks=2, slots=1, **options).outcomes
    assert {("active",), ("joining",), ()} <= outcomes


@pytest.mark.slow
def test_simultaneous_shutdown_completes_when_one_worker_crashes():
    report = explore({A: [meet, push(1), *leave(4)], B: leave(4)}, 2, crashes=1)
    assert {("last",), ("gone",), ("gone", "last")} <= report.outcomes


def test_worker_shutdown_completes_when_peer_receiving_its_push_sum_mass_crashes():
    programs = {A: [meet, poll], B: [meet, *leave(3)], C: [meet, poll]}
    report = explore(programs, 3, crashes=1, mortal=frozenset({A}))
    assert ("gone",) in report.outcomes


@pytest.mark.slow
def test_push_sum_mass_is_accounted_for_when_one_of_two_leaving_workers_crashes():
    programs = {A: leave(2), B: leave(2), C: [meet, poll]}
    report = explore(programs, 3, crashes=1, mortal=frozenset({B}))
    assert ("gone", "gone") in report.outcomes


def test_worker_can_leave_when_its_newly_joined_receiver_crashes():
    programs = {A: [meet, *leave(3)], B: [], B1: join(1)}
    options = {"dead": frozenset({B}), "mortal": frozenset({B1}), "born_later": frozenset({B1})}
    report = explore(programs, 2, crashes=1, **options)
    assert {("fed", "gone"), ("last",), ("gone",)} <= report.outcomes


def test_push_sum_mass_is_accounted_for_when_worker_runs_out_and_replenishes_it():
    """A sends all its mass, creates new mass and sends weights to the restarted B. Any worker may fail meanwhile."""

    def end(ends, ledger):
        assert ledger.minted in (0, MASS_TOP_UP)
        return held_is_what_the_words_say(ends, ledger)

    mine = [meet, push(1, whole=True), mint, meet, feed, poll]
    programs = {A: mine, B: [meet, poll], B1: join(2)}
    report = explore(programs, 2, end, crashes=2, born_later=frozenset({B1}))
    assert ("fed",) in report.outcomes


@pytest.mark.parametrize("crashes", [0, 1])
def test_joining_workers_restart_job_after_all_weights_are_lost(crashes):
    """A failed while holding all the mass.

    Its restart and B join, and at least one restarts training unless it fails.
    """

    def end(ends, ledger):
        outcomes = held_is_what_the_words_say(ends, ledger)
        assert ledger.minted >= MASS_TOP_UP * outcomes.count("began")
        assert crashes or "began" in outcomes
        return outcomes

    joiner = [appear, *[meet, poll, begin] * 2, lambda player: "fed" if player.fed else None]
    options = {"crashes": crashes, "dead": frozenset({A}), "born_later": frozenset({A1, B})}
    report = explore({A: [], A1: [*joiner[:-1], feed], B: joiner}, 1, end, **options)
    assert ("began",) in report.outcomes


class AnnouncesTooEarly(MessageQueue):
    """Deliberately broken: announces a message before writing its payload."""

    def try_send(self, *arguments):
        late = []
        self.payload.write = lambda *message: late.append(message)
        pushed = super().try_send(*arguments)
        del self.payload.write
        for message in late:
            self.payload.write(*message)
        return pushed


class ConfirmsTooEarly(MessageQueue):
    """Deliberately broken: acknowledges a message, which releases its slot, before reading it."""

    def merge(self, message, weight):
        late = []
        self.payload.merge = lambda *arguments: late.append(arguments)
        super().merge(message, weight)
        del self.payload.merge
        for arguments in late:
            self.payload.merge(*arguments)


class AddsInPlace(MessageQueue):
    """Deliberately broken: overwrites the running total to which the current acknowledgement refers."""

    def _acknowledge(self, message):
        self._received_counts[message.id.sender.rank] += 1
        super()._acknowledge(message)


class TakesBackTooSoon(MessageQueue):
    """Deliberately broken: treats a peer that has not read its messages yet as failed."""

    def _gone(self, peer):
        return bool(peer.pending) or super()._gone(peer)


class FreesTooSoon(MessageQueue):
    """Deliberately broken: frees a failed worker's slots while they still contain unread messages."""

    def _free_worker_slots(self, member):
        self.transport.discard(member)
        return True


@pytest.mark.parametrize(
    ("broken", "complaint"),
    [
        (AnnouncesTooEarly, "torn"),
        (ConfirmsTooEarly, "torn"),
        (AddsInPlace, "balance"),
        (TakesBackTooSoon, "twice"),
        (FreesTooSoon, "freed"),
    ],
)
def test_model_checker_detects_injected_protocol_bugs(monkeypatch, broken, complaint):
    monkeypatch.setattr("support.model_transport.MessageQueue", broken)
    programs = {
        A: [meet, push(1), poll, push(1), remove_dead, push(1)],
        B: [meet, poll, poll, poll],
        C: [meet, remove_dead],
    }
    with pytest.raises(AssertionError, match=complaint):
        explore(programs, 3, slots=1, mortal=frozenset({A}))


def test_push_with_zero_push_sum_mass_sends_nothing():
    """Mass is an integer and halving rounds the sent part down, so a worker with a mass of 1 has nothing to send."""

    def mine(player: Player):
        return player.algorithm.push(player.queue.peers[0], 0, 1)

    report = explore({A: [meet, mine], B: [meet]}, 2, lambda ends, ledger: ends[A].outcome, crashes=0)
    assert report.outcomes == {False}
