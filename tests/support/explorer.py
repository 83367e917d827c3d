"""A model checker that runs the real protocol code on a few workers, in every interleaving and with every crash point.

A worker ("member") runs a program, which is a list of operations on its `Player`. Between operations, its local state
is that `Player`. During an operation, it is the `Player` from before the operation plus the results of the loads so
far. The explorer replays an operation with the recorded results until it needs another shared-memory access, and then
chooses which worker's access happens next. Each load, store and liveness check is one atomic step.

A global state consists of all local states, the set of crashed workers, and the shared memory. Each state is expanded
once, so the search is exhaustive for the given programs. Values that no other worker can change any more (the worker's
own words, those of a finished worker, and words that are never written) are read without a separate step.
"""

import pickle
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, NamedTuple

from support.model_transport import TAPE, Access, ModelTransport, Pause, Player, Scenario, Stream, number

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.queue.mass import MassLedger
from gosgd.gossip.communication.queue.mass_audit import compute_ledger
from gosgd.gossip.communication.queue.message import MessageId


class End(NamedTuple):
    """The final state of a worker whose program has ended: what it holds (for gossip, its mass) and its outcome."""

    held: Any
    outcome: Any


@dataclass
class Report:
    """Number of explored states, and the results of `check_end`."""

    states: int = 0
    ends: int = 0
    outcomes: set[Any] = field(default_factory=set)


class _Node(NamedTuple):
    """A worker's local state: the access results since the operation at `base` began, and its next access or its end.

    Other workers cannot tell a crash just after a load from a crash just before it, so `may_crash` allows only one.
    """

    base: int
    results: tuple[Any, ...]
    access: Access | None
    end: End | None
    may_crash: bool


_CRASHED = _OVER = -1
_LASTING = {"store", "merge"}


class Explorer:
    """Depth-first search over all interleavings of a scenario.

    Args:
        check_end: called in every state in which no live worker can continue. It gets a dictionary with the `End` of
            each worker that has not crashed, and the mass ledger.
    """

    def __init__(
        self, scenario: Scenario, check_end: Callable[[dict[WorkerId, End], MassLedger], Any] | None = None
    ) -> None:
        self.scenario, self.check_end = scenario, check_end
        self._members = sorted(scenario.programs)
        self._size = control_block.word_count(scenario.mailboxes.total)
        self._bases: dict[tuple[WorkerId, int, bytes], int] = {}
        self._base_list: list[tuple[WorkerId, int, bytes]] = []
        self._nodes: list[_Node] = []
        self._node_ids: dict[_Node, int] = {}
        self._children: dict[tuple[int, Any, bool], int] = {}
        self._addresses: dict[Any, int] = {}
        self._memories: list[tuple[int, ...]] = []
        self._memory_ids: dict[tuple[int, ...], int] = {}
        self._changes: dict[tuple[int, int, int], int] = {}
        self._checked: set[tuple[int, int]] = set()
        self._balanced: set[tuple[Any, int]] = set()
        outside = {
            control_block.details_index(mailbox, turn) + word
            for mailbox in range(scenario.mailboxes.total)
            for turn in (0, 1)
            for word in (control_block.SLOT, control_block.SENDER_STEP)
        }
        words = range(len(self._members) * self._size)
        self._of_the_ledger = itemgetter(*(index for index in words if index % self._size not in outside))

    def run(self, limit: int = 1_000_000) -> Report:
        scenario, members, report = self.scenario, self._members, Report()
        places = range(len(members))
        mortal = [scenario.mortal is None or member in scenario.mortal for member in members]
        before = [
            members.index(WorkerId(member.rank, member.generation - 1)) if member.generation else -1
            for member in members
        ]
        crashed = sum(1 << place for place in places if members[place] in scenario.dead)
        most = len(scenario.dead) + scenario.crashes
        local = tuple(
            _CRASHED if member in scenario.dead else self._go_on(member, 0, self._player(member)) for member in members
        )
        stack = [(local, crashed, self._start())]
        seen = set(stack)
        while stack:
            local, crashed, memory = stack.pop()
            report.states += 1
            assert report.states < limit, "scenario too large to exhaust"
            nodes = [self._nodes[node] if node != _CRASHED else None for node in local]
            running = [node is not None and node.access is not None for node in nodes]
            may_crash = crashed.bit_count() < most
            fragile = [may_crash and mortal[place] and nodes[place] is not None for place in places]
            born = [place for place in places if before[place] < 0 or crashed >> before[place] & 1]
            movable = [place for place in born if running[place]]
            if not movable:
                report.ends += 1
                if self.check_end:
                    ends = {members[p]: node.end for p, node in enumerate(nodes) if node and node.end}
                    report.outcomes.add(self.check_end(ends, self._ledger(memory, crashed)))
                continue
            following = []
            for place in movable:
                result = self._foregone(place, nodes[place].access, memory, crashed, running, fragile)
                if result is not None:
                    following = [(self._moved(local, place, result, nodes[place].may_crash), crashed, memory)]
                    break
            else:
                for place in movable:
                    for result, changed in self._perform(nodes[place].access, memory, crashed):
                        lasting = nodes[place].access[0] in _LASTING
                        following.append((self._moved(local, place, result, lasting), crashed, changed))
                for place in born:
                    if fragile[place] and nodes[place].may_crash:
                        following.append(
                            ((*local[:place], _CRASHED, *local[place + 1 :]), crashed | 1 << place, memory)
                        )
            for state in following:
                if state not in seen:
                    seen.add(state)
                    self._check(state[2], state[1])
                    stack.append(state)
        return report

    def _foregone(self, place: int, access: Access, memory: int, crashed: int, running: Any, fragile: Any) -> Any:
        """Return the result of an access if no other worker can change that result any more, and otherwise None."""
        kind = access[0]
        if kind == "dead":
            of = self._members.index(access[1])
            return None if fragile[of] else crashed >> of & 1
        if kind != "load":
            return None
        owner = access[1][0]
        if owner == "slot":
            of = self._members.index(access[1][1])
            return None if running[of] and of != place else self._value(memory, access[1])
        if isinstance(owner, WorkerId):
            of = self._members.index(owner)
            return None if running[of] else self._memories[memory][of * self._size : (of + 1) * self._size]
        if owner == "generation":
            last = max(member.generation for member in self._members if member.rank == access[1][1])
            value = self._value(memory, access[1])
            return value if value == last + 1 else None
        return None

    def _perform(self, access: Access, memory: int, crashed: int) -> list[tuple[Any, int]]:
        kind = access[0]
        if kind == "load":
            return [(self._value(memory, access[1]), memory)]
        if kind == "store":
            return [(0, self._changed(memory, access[1], access[2]))]
        if kind == "dead":
            return [(crashed >> self._members.index(access[1]) & 1, memory)]
        if kind == "choose":
            return [(0, memory), (1, memory)]
        if kind == "merge":
            return [(0, self._merged(memory, crashed, *access[1:]))]
        raise AssertionError(f"unknown access {kind}")

    def _merged(self, memory: int, crashed: int, message_id: MessageId, by: WorkerId) -> int:
        """Record who merged a message. A second merge is legal only if the receiver died before acknowledging it."""
        assert not self._value(memory, ("discarded", message_id.sender)), "slots freed while mail in them was unread"
        earlier = self._value(memory, ("merged", message_id))
        if earlier:
            first = WorkerId(*divmod(earlier - 1, 1 << 20))
            mailboxes = self.scenario.mailboxes
            acknowledgement = control_block.acknowledgement_index(
                mailboxes.total, mailboxes.of(message_id.sender.rank, message_id.block)
            )
            said = self._value(memory, (first, acknowledgement)) & ~control_block.RECLAIM_OR_PARITY_BIT
            read = said >= control_block.pack_sequence(message_id.sequence, message_id.sender.generation)
            died = crashed >> self._members.index(first) & 1 and first == message_id.receiver and not read
            assert died, f"message {message_id} was merged twice, by {first} and by {by}"
        return self._changed(memory, ("merged", message_id), number(by))

    def _check(self, memory: int, crashed: int) -> None:
        if (memory, crashed) in self._checked:
            return
        self._checked.add((memory, crashed))
        counted = self._of_the_ledger(self._memories[memory]), crashed
        if counted not in self._balanced:
            self._balanced.add(counted)
            ledger = self._ledger(memory, crashed)
            assert ledger.balanced, f"mass out of balance: {ledger}"

    def _ledger(self, memory: int, crashed: int) -> MassLedger:
        words, alive, values = {}, set(), self._memories[memory]
        for place, member in enumerate(self._members):
            before = WorkerId(member.rank, member.generation - 1)
            if before in self._members and not crashed >> self._members.index(before) & 1:
                continue
            words[member] = values[place * self._size : (place + 1) * self._size]
            if not crashed >> place & 1 and words[member][control_block.STATE] != State.GONE:
                alive.add(member)
        return compute_ledger(words, alive, self.scenario.capacity, self.scenario.founders, blocks=self.scenario.blocks)

    def _start(self) -> int:
        values = [0] * (len(self._members) * self._size)
        for place, member in enumerate(self._members):
            for index in range(self._size):
                self._addresses[(member, index)] = place * self._size + index
            for index, value in self.scenario.initial(member).items():
                values[place * self._size + index] = value
        memory = self._remember(tuple(values))
        for member in self._members:
            if member not in self.scenario.born_later:
                memory = self._changed(memory, ("generation", member.rank), member.generation + 1)
        return memory

    def _value(self, memory: int, address: Any) -> int:
        values, index = self._memories[memory], self._addresses.get(address)
        return values[index] if index is not None and index < len(values) else 0

    def _changed(self, memory: int, address: Any, value: int) -> int:
        index = self._addresses.setdefault(address, len(self._addresses))
        key = (memory, index, value)
        if key not in self._changes:
            values = list(self._memories[memory])
            values += [0] * (index + 1 - len(values))
            values[index] = value
            self._changes[key] = self._remember(tuple(values))
        return self._changes[key]

    def _remember(self, values: tuple[int, ...]) -> int:
        if values not in self._memory_ids:
            self._memory_ids[values] = len(self._memories)
            self._memories.append(values)
        return self._memory_ids[values]

    def _player(self, member: WorkerId) -> Player:
        transport = ModelTransport(self.scenario, member)
        stream = Stream([]) if self.scenario.late else None
        return Player(transport, self.scenario.genesis(member), stream)

    def _moved(self, local: tuple[int, ...], place: int, result: Any, may_crash: bool) -> tuple[int, ...]:
        key = (local[place], result, may_crash)
        if key not in self._children:
            node = self._nodes[local[place]]
            member, operation, player = self._base_list[node.base]
            self._children[key] = self._go_on(
                member, operation, pickle.loads(player), node.base, (*node.results, result), may_crash
            )
        return (*local[:place], self._children[key], *local[place + 1 :])

    def _go_on(
        self,
        member: WorkerId,
        operation: int,
        player: Player,
        base: int | None = None,
        results: tuple[Any, ...] = (),
        may_crash: bool = True,
    ) -> int:
        """Run a worker's program up to its next shared-memory access, and return the id of its local state.

        Stores have no result, so one run yields the states after all consecutive stores.
        """
        program, outcome = self.scenario.programs[member], None
        stores: list[_Node] = []
        while not isinstance(outcome, str) and operation < len(program):
            if base is None:
                player.forget_counts()
                key = (member, operation, pickle.dumps(player))
                base = self._bases.setdefault(key, len(self._bases))
                if base == len(self._base_list):
                    self._base_list.append(key)
            TAPE.begin(results)
            access = None
            try:
                outcome = program[operation](player)
            except Pause as pause:
                access = pause.access
            for store in TAPE.stores:
                stores.append(_Node(base, results, store, None, may_crash))
                results, may_crash = (*results, 0), True
            if access is not None:
                return self._linked(stores, _Node(base, results, access, None, may_crash))
            operation, base, results = operation + 1, None, ()
        return self._linked(stores, _Node(_OVER, (), None, End(player.result(), outcome), may_crash))

    def _linked(self, stores: list[_Node], last: _Node) -> int:
        """Assign ids to a chain of consecutive local states, link them, and return the id of the first."""
        number = self._numbered(last)
        for node in reversed(stores):
            before = self._numbered(node)
            self._children.setdefault((before, 0, True), number)
            number = before
        return number

    def _numbered(self, node: _Node) -> int:
        if node not in self._node_ids:
            self._node_ids[node] = len(self._nodes)
            self._nodes.append(node)
        return self._node_ids[node]
