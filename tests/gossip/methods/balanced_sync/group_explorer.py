"""Explores every interleaving of a few `balanced_sync` workers, with faults injected at every point.

The workers run the real `QuorumProtocol`, `CommitTracker`, `reconcile` and `Split`, in the order of gradient_sum.py.
A *move* is what a worker does between two waits: it polls the membership agreement, or completes a collective. A
collective can succeed on a worker once all workers have entered it, and can fail once one of them is lost, so every
combination of outcomes is tried. A *note* is the `QuorumState` that a worker publishes.

explorer.py cannot be used here: it schedules loads and stores, and has neither collectives nor transient faults.
"""

import copy
from collections import Counter
from dataclasses import dataclass, field
from functools import cache
from itertools import combinations
from typing import Any, NamedTuple

from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.balanced_sync.commits import CatchUpAction, CommitState, CommitTracker, reconcile
from gosgd.gossip.methods.balanced_sync.quorum import QuorumEntry, QuorumProtocol
from gosgd.gossip.methods.balanced_sync.split import Split, uncovered_ranges

SAMPLES = 6
GREET, TRANSFER, BARRIER, FIRST_SUM = range(4)
"""The sequence of collectives in a process group. From `FIRST_SUM` on, all-reduces alternate with their commits."""


@dataclass(frozen=True)
class Scenario:
    """The workers and faults to explore.

    Attributes:
        founders: number of initial workers. Their process group is already formed, unless `from_start` is set.
        joiner: a worker that starts at any time, or immediately with `joins_at_once`. If it has the rank of an initial
            worker, it is that worker's restart from step 0.
        faults: each happens at most once, at any time: crash, freeze, partition, error (in one worker's collective) or
            timeout (while waiting for a quorum). A frozen worker resumes, and a partition heals, at any later time.
        late: ranks whose incoming and outgoing notes are delayed arbitrarily. All other notes arrive immediately.
        steps: number of training steps. A group takes additional steps only to admit a worker.
        publishes: whether a worker without a group may read other workers' commits, as ranks do under `gosgd run`.
    """

    founders: int
    faults: tuple[str, ...] = ()
    joiner: WorkerId | None = None
    late: tuple[int, ...] = ()
    steps: int = 1
    from_start: bool = False
    joins_at_once: bool = False
    publishes: bool = False


class Unique:
    """An interned value: equal values share one instance, which makes hashing fast."""

    def __init__(self, value):
        self.value = value


unique = cache(Unique)


class Process:
    """The state of one worker. A move modifies a copy.

    Attributes:
        weights: the steps applied so far, each with the ID of its all-reduce.
        gradient: the samples in the local gradient, each with the weights at which it was computed.
        sum: the step and ID of the all-reduce result that the worker holds.
        outcome: the step and ID of the all-reduce whose per-worker reports the worker holds.
        position: the collective in which the worker waits, or None if it has no process group.
        sent: the worker's input to that collective.
    """

    def __init__(self, member, has_state, notes):
        self.member = member
        self.note = unique(QuorumProtocol(View(notes, ()), QuorumEntry(member, 0), has_state).note)
        self.passed_over = frozenset()
        self.commits = CommitTracker(str(member), 0)
        self.weights = ((None, member),)
        self.gradient = self.covered = self.greetings = ()
        self.sum = self.outcome = self.position = self.sent = self.quorum = None
        self.admits = False

    @property
    def steps(self):
        return self.commits.standing.steps

    @property
    def trains(self):
        return self.position is not None and self.position >= FIRST_SUM

    def changed(self):
        other = copy.copy(self)
        other.commits = copy.copy(self.commits)
        return other

    def key(self):
        return *(value for name, value in vars(self).items() if name != "commits"), *vars(self.commits).values()

    def agree(self, view, call):
        """Apply `call` to this worker's `QuorumProtocol`, and store the protocol's new state."""
        agreement = QuorumProtocol(View((), ()), self.note.value.seat, False)
        agreement._peers, agreement.note, agreement._excluded_workers = view, self.note.value, {*self.passed_over}
        result = call(agreement)
        self.note, self.passed_over = unique(agreement.note), frozenset(agreement._excluded_workers)
        return result

    # ---- moves

    def poll(self, view, wait_for_busy=True):
        if quorum := self.agree(view, lambda agreement: agreement.poll(wait_for_busy)):
            self.quorum = unique(quorum)
            self._enter(GREET, (self.commits.standing, self.gradient, self.outcome))

    def lose_patience(self, view):
        self.poll(view, wait_for_busy=False)

    def pass_over_dissenter(self, view):
        self.agree(view, QuorumProtocol.pass_over_dissenter)

    def give_up(self, view):
        self.agree(view, QuorumProtocol.give_up)
        self.position = self.sent = self.quorum = None
        self.covered = self.greetings = ()
        self.admits = False

    def succeed(self, view, parts):
        """Continue after a successful collective, to which the workers contributed `parts`."""
        if self.position == GREET:
            self.greetings = parts
            source, actions, rank = self._reconciled()
            if CatchUpAction.RECEIVE in actions:
                self._enter(TRANSFER, self.weights if rank == source else None)
            else:
                self._enter(BARRIER)
        elif self.position == TRANSFER:
            self._receive(parts)
            self._enter(BARRIER)
        elif self.position == BARRIER:
            self._begin_in_group(view)
        elif (self.position - FIRST_SUM) % 2 == 0:
            self.mark_pending(view, parts)
        else:
            self.commit(view, admits=all(parts))

    def _enter(self, position, sent=None):
        self.position, self.sent = position, sent

    def _reconciled(self):
        source, actions = reconcile([standing for standing, _, _ in self.greetings])
        return source, actions, self.quorum.value.members.index(self.member)

    def _receive(self, parts):
        source, actions, rank = self._reconciled()
        if actions[rank] is CatchUpAction.RECEIVE:
            standing, _, outcome = self.greetings[source]
            assert standing.steps >= self.steps, "a member goes back"
            self.weights, self.gradient = parts[source], ()
            self.commits.received(standing)
            self.take_outcome(outcome)

    def take_outcome(self, outcome):
        self.outcome = outcome

    def _begin_in_group(self, view):
        source, actions, rank = self._reconciled()
        self.agree(view, QuorumProtocol.confirm)
        self.commits.enter_group(repr(self.quorum.value))
        if actions[rank] is CatchUpAction.COMMIT:
            self._step(self.greetings[source][2])
        self.commits.discard()
        self.sum = None
        for index, ((_, gradient, _), action) in enumerate(zip(self.greetings, actions, strict=True)):
            held = [sample for sample, _ in gradient] if action is CatchUpAction.CONTINUE else []
            if {*held}.isdisjoint(self.covered):
                self.covered += tuple(held)
            elif index == rank:
                self.gradient = ()
        self.greetings = ()
        self._compute(FIRST_SUM)

    def _compute(self, position):
        members = self.quorum.value.members
        rank = members.index(self.member)
        for gap in uncovered_ranges(SAMPLES, [range(sample, sample + 1) for sample in self.covered]):
            parts = Split("equal").parts(len(gap), [member.rank for member in members])
            self.gradient += tuple((sample, self.weights) for sample in gap[sum(parts[:rank]) :][: parts[rank]])
        self.gradient, self.covered = tuple(sorted(self.gradient)), ()
        self._enter(position, (self.weights, self.gradient))

    def mark_pending(self, view, parts):
        assert {weights for weights, _ in parts} == {self.weights}, "members of a group have different states"
        terms = Counter(term for _, gradient in parts for term in gradient)
        assert terms == {(sample, self.weights): 1 for sample in range(SAMPLES)}, "a sample is not in a sum once"
        self.commits.mark_pending()
        self.sum = self.steps, (self.quorum, self.position)
        self._enter(self.position + 1, self.agree(view, QuorumProtocol.has_pending_joiner))

    def commit(self, view, admits):
        self._step(self.sum)
        if admits:
            self.give_up(view)
        else:
            self._compute(self.position + 1)

    def follow(self, view, standing, outcome):
        """Commit the pending all-reduce without a process group, if another worker's published state allows it."""
        if reconcile([self.commits.standing, standing])[1][0] is CatchUpAction.COMMIT:
            self._step(outcome)

    def _step(self, outcome):
        assert outcome == self.sum, "a sum is delivered with the reports of another one"
        self.commits.commit()
        self.commits.count_step(self.steps + 1)
        self.weights += (self.sum,)
        self.outcome, self.sum, self.gradient = outcome, None, ()
        assert [step for step, _ in self.weights[1:]] == [*range(self.steps)], "a step is not in the weights once"


class View(NamedTuple):
    """What one worker knows about the others; see `quorum.QuorumPeers`."""

    known: tuple[Unique | None, ...]
    seen: tuple[tuple[WorkerId, Liveness], ...]

    def post(self, note):
        pass

    def notes(self):
        newest = {note.value.seat.member.rank: note.value for note in self.known if note}
        return {note.seat.member: note for note in newest.values()}

    def liveness(self, seat):
        return dict(self.seen)[seat.member]


class World(NamedTuple):
    """The global state of the search. Workers are identified by their index.

    Attributes:
        processes: each worker's state, or None before it starts and after it crashes.
        known: for each worker, the notes that it has received from the others.
        posted: each worker's latest note.
        sent: inputs to collectives that one worker has left, but that another may still complete.
        cut: the workers on one side of a network partition.
        published: the commit state and outcome after each commit. They remain readable after a worker crashes.
    """

    processes: tuple[Process | None, ...]
    known: tuple[tuple[Unique | None, ...], ...]
    posted: tuple[Unique | None, ...]
    faults: tuple[str, ...]
    sent: frozenset[tuple[Unique, int, int, Any]] = frozenset()
    frozen: frozenset[int] = frozenset()
    cut: frozenset[int] = frozenset()
    published: frozenset[tuple[CommitState, Any]] = frozenset()


@dataclass
class Report:
    """The result of a search: the number of states, and what occurred in them.

    Attributes:
        actions: the catch-up actions that workers took when entering a process group.
        lasting: the frozen, partitioned and training ranks of each state with an ongoing fault and no possible move.
    """

    states: int = 0
    actions: set[CatchUpAction] = field(default_factory=set)
    lasting: set[tuple[tuple[int, ...], ...]] = field(default_factory=set)


class GroupExplorer:
    """Depth-first search over all interleavings of a scenario. It fails if one of them never terminates."""

    def __init__(self, scenario, process=Process):
        self.scenario, self._process = scenario, process
        self.members = [WorkerId(rank, 0) for rank in range(scenario.founders)] + [scenario.joiner] * bool(
            scenario.joiner
        )
        self._places = range(len(self.members))
        self._processes = {}
        self._report = Report()
        for name in ("_moved", "_answer", "_liveness", "_seated", "_started"):
            setattr(self, name, cache(getattr(self, name)))

    def run(self, limit=1_000_000):
        start = self._start()
        self._report.actions.clear()
        done, path, stack = set(), {start}, [(start, iter(self._following(start)))]
        while stack:
            world = next(stack[-1][1], None)
            if world is None:
                world = stack.pop()[0]
                path.remove(world)
                done.add(world)
            elif world not in done:
                assert world not in path and len(path) < 300, "livelock: a schedule is endless"
                assert len(done) < limit, "scenario too large to exhaust"
                path.add(world)
                stack.append((world, iter(self._following(world))))
        self._report.states = len(done)
        return self._report

    def _start(self):
        nothing = (None,) * len(self.members)
        world = World(nothing, (nothing,) * len(nothing), nothing, self.scenario.faults)
        founders = range(self.scenario.founders)
        for place in founders:
            world = self._with(world, place, self._started(place, True, ()))
        while not self.scenario.from_start and not all(world.processes[place].trains for place in founders):
            world = self._informed(world, late=())
            forming = [place for place in founders if not world.processes[place].trains]
            world = next(one for place in forming for one in self._moves(world, place))
        if self.scenario.joins_at_once:
            (world,) = self._changes(world)
            (world,) = self._moves(world, self.scenario.founders)
        return self._informed(world, late=())

    def _following(self, world):
        running = [place for place in self._places if world.processes[place] and place not in world.frozen]
        moves = [one for place in running for one in self._moves(world, place)] + [*self._arrivals(world)]
        if not moves:  # let time pass, so that a worker reconsiders the peers that it has excluded
            waiting = [place for place in running if world.processes[place].passed_over]
            moves = [self._move(world, place, "pass_over_dissenter") for place in waiting]
        self._check(world, is_quiet=not moves)
        return moves + [*self._changes(world)] + [one for one in self._faults(world, running) if one]

    # ---- worker moves

    def _unique(self, process):
        return self._processes.setdefault(process.key(), process)

    def _started(self, place, has_state, notes):
        return self._unique(self._process(self.members[place], has_state, notes))

    def _moved(self, process, name, *arguments):
        changed = process.changed()
        getattr(changed, name)(*arguments)
        if process.position == BARRIER and changed.trains:
            _, actions, rank = process._reconciled()
            self._report.actions.add(actions[rank])
        return self._unique(changed)

    def _answer(self, process, question, view):
        return process.changed().agree(view, question)

    def _seated(self, quorum):
        return [self.members.index(member) for member in quorum.value.members]

    def _view(self, world, place):
        ended = tuple(process is None for process in world.processes)
        return View(world.known[place], self._liveness(place, ended, world.frozen, world.cut))

    def _liveness(self, place, ended, frozen, cut):
        def liveness(other):
            if (other in cut) != (place in cut):
                return Liveness.UNREACHABLE
            return Liveness.ENDED if ended[other] else Liveness.FROZEN if other in frozen else Liveness.RESPONDS

        return tuple((member, liveness(other)) for other, member in enumerate(self.members))

    def _move(self, world, place, name, *arguments):
        """Return the global state after a worker's move, or None if the move changes nothing."""
        process = world.processes[place]
        moved = self._moved(process, name, self._view(world, place), *arguments)
        return None if moved is process else self._with(world, place, moved)

    def _moves(self, world, place):
        process = world.processes[place]
        if process.position is None:
            followed = (self._move(world, place, "follow", *one) for one in world.published)
            yield from filter(None, [self._move(world, place, "poll"), *followed])
            return
        if (parts := self._parts(world, place)) is not None and self._may_complete(world, process):
            yield self._move(world, place, "succeed", parts)
        if self._answer(process, QuorumProtocol.abort_reason, self._view(world, place)):
            yield self._move(world, place, "give_up")

    def _parts(self, world, place):
        """Return all inputs to a worker's current collective, or None if one of them cannot have arrived."""
        process = world.processes[place]
        operation = process.quorum, process.position
        parts = {other: sent for quorum, position, other, sent in world.sent if (quorum, position) == operation}
        seated = self._seated(process.quorum)
        if len(parts) < len(seated) or any((other in world.cut) != (place in world.cut) for other in seated):
            return None
        return tuple(parts[other] for other in seated)

    def _may_complete(self, world, process):
        """Bound the search: after the last step, the group continues only if a worker is waiting to join."""
        if process.steps < self.scenario.steps or not process.trains or (process.position - FIRST_SUM) % 2:
            return True
        seated = {place: world.processes[place] for place in self._seated(process.quorum)}
        present = {place: other for place, other in seated.items() if other and other.quorum is process.quorum}
        if any(other.position > process.position for other in present.values()):
            return True
        sees = [
            self._answer(one, QuorumProtocol.has_pending_joiner, self._view(world, at)) for at, one in present.items()
        ]
        return sum(sees) == len(seated)

    def _with(self, world, place, process):
        """Return the global state in which one worker has a new state, or has crashed if `process` is None."""
        processes = (*world.processes[:place], process, *world.processes[place + 1 :])
        sent, posted = world.sent, world.posted
        if process and process.position is not None:
            sent |= {(process.quorum, process.position, place, process.sent)}
        sent = frozenset(part for part in sent if self._is_awaited(processes, *part[:2]))
        if process:
            posted = (*posted[:place], process.note, *posted[place + 1 :])
        published = world.published
        if self.scenario.publishes and process and process.outcome:
            published |= {(process.commits.standing._replace(pending=None), process.outcome)}
        changed = world._replace(processes=processes, posted=posted, sent=sent, published=published)
        return changed if process and process.note is world.posted[place] else self._informed(changed)

    def _is_awaited(self, processes, quorum, position):
        for place, seat in zip(self._seated(quorum), quorum.value.seats, strict=True):
            process = processes[place]
            if process and process.note.value.seat == seat and (process.position or 0) <= position:
                return True
        return False

    # ---- delivery of notes

    def _informed(self, world, late=None):
        """Return the global state after delivering every note that is neither delayed nor blocked by a partition."""
        late = self.scenario.late if late is None else late

        def known(place, other):
            if other == place or not world.processes[place]:
                return None
            is_held = place in late or other in late or (place in world.cut) != (other in world.cut)
            return world.known[place][other] if is_held else world.posted[other]

        return world._replace(known=tuple(tuple(known(one, other) for other in self._places) for one in self._places))

    def _arrivals(self, world):
        for place in self._places if self.scenario.late else ():
            known = world.known[place]
            for other, note in enumerate(world.posted) if world.processes[place] else ():
                if other != place and note is not known[other] and (place in world.cut) == (other in world.cut):
                    row = (*known[:other], note, *known[other + 1 :])
                    yield world._replace(known=(*world.known[:place], row, *world.known[place + 1 :]))

    # ---- faults

    def _changes(self, world):
        """Yield each global state in which a fault has ended or the joining worker has started."""
        for place in world.frozen:
            yield world._replace(frozen=world.frozen - {place})
        if world.cut:
            yield self._informed(world._replace(cut=frozenset()))
        joiner, place = self.scenario.joiner, self.scenario.founders
        if joiner and not world.posted[place] and not (joiner.generation and world.processes[joiner.rank]):
            notes = tuple(
                note if (at in world.cut) == (place in world.cut) else None for at, note in enumerate(world.posted)
            )
            if any(notes):
                started = world._replace(known=(*world.known[:place], notes))
                yield self._with(started, place, self._started(place, bool(joiner.generation), notes))

    def _faults(self, world, running):
        for index, fault in enumerate(world.faults):
            rest = world._replace(faults=world.faults[:index] + world.faults[index + 1 :])
            if fault == "partition" and not world.cut:
                sides = [side for size in self._places[1:] for side in combinations(self._places[1:], size)]
                yield from (rest._replace(cut=frozenset(side)) for side in sides)
            for place in running:
                has_group = world.processes[place].position is not None
                if fault == "crash":
                    yield self._with(rest, place, None)
                elif fault == "freeze":
                    yield rest._replace(frozen=world.frozen | {place})
                elif fault == "error" and has_group:
                    yield self._move(rest, place, "give_up")
                elif fault == "timeout" and not has_group:
                    yield self._move(rest, place, "lose_patience")
                    yield self._move(rest, place, "pass_over_dissenter")

    # ---- invariants

    def _check(self, world, is_quiet):
        living = [process for process in world.processes if process]
        groups = Counter(process.quorum for process in living if process.trains)
        whole = [quorum for quorum, count in groups.items() if count == len(quorum.value.seats)]
        assert len(whole) <= 1, "two groups train"
        for quorum in whole:
            steps = max(process.steps for process in living if process.quorum is quorum)
            # A worker that was left behind may be the only one that committed the last all-reduce.
            assert all(process.steps <= steps + 1 for process in living), "a group has gone back"
        if not is_quiet:
            return
        if world.frozen or world.cut:
            trains = [place for quorum in whole for place in self._seated(quorum)]
            self._report.lasting.add(tuple(tuple(sorted(places)) for places in (world.frozen, world.cut, trains)))
        elif any(process.note.value.has_state for process in living):
            assert whole and groups[whole[0]] == len(living), "deadlock: the living members form no group"
