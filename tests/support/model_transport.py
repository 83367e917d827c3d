"""A transport for the model checker (explorer.py), which schedules each of its shared-memory accesses.

`TAPE` replays the recorded results of an operation's accesses, and pauses it at the first access without a result.
"""

from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass
from functools import cached_property, partial
from typing import Any

from support.push_sum import ScriptedPushes

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import MailboxLayout, State, WorkerId
from gosgd.gossip.communication.queue.mass import initial_masses
from gosgd.gossip.communication.queue.message import Counters, MessageId, Payload
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.methods.gosgd.algorithm import PushSum
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

PAYLOAD = 2
Access = tuple[Any, ...]


class Pause(BaseException):  # not an Exception, so that the code under test cannot swallow it
    def __init__(self, access: Access) -> None:
        self.access = access


class Tape:
    """Feeds recorded results to an operation, and pauses it at the first access whose result is unknown.

    A store has no result, so the operation continues after it.

    Attributes:
        stores: the stores made after the last recorded result.
    """

    def __init__(self) -> None:
        self.begin(())

    def begin(self, results: Sequence[Any]) -> None:
        self._results = results
        self._next = 0
        self.stores: list[Access] = []
        self.final: dict[WorkerId, Sequence[int]] = {}

    def __call__(self, *access: Any) -> Any:
        if self._next < len(self._results):
            self._next += 1
            return self._results[self._next - 1]
        if access[0] != "store":
            raise Pause(access)
        self.stores.append(access)
        return 0


TAPE = Tape()


@dataclass
class ModelWords:
    """A worker's control block. The worker reads its own block locally, and a finished worker's block in one access."""

    member: WorkerId
    mailboxes: MailboxLayout
    own: bool
    known: dict[int, int]

    def __getitem__(self, index: int) -> int:
        if self.own or not self._changes(index):
            return self.known.get(index, 0)
        if self.member not in TAPE.final:
            answer = TAPE("load", (self.member, index))
            if isinstance(answer, int):
                return answer
            TAPE.final[self.member] = answer
        return TAPE.final[self.member][index]

    def __setitem__(self, index: int, value: int) -> None:
        if index in (control_block.HELD_MASS, control_block.HANDED_OVER):  # no modelled decision depends on them
            return
        assert self.own and self._changes(index), f"word {index} is not one that {self.member} was expected to write"
        TAPE("store", (self.member, index), value)
        self.known[index] = value

    def _changes(self, index: int) -> bool:
        if index < control_block.HEADER_SIZE:
            return index in (control_block.STATE, control_block.MINTED_MASS)
        mailbox, offset = divmod(index - control_block.HEADER_SIZE, control_block.ANNOUNCEMENT_SIZE)
        if mailbox < self.mailboxes.total:
            end = control_block.DETAILS_OFFSET + 2 * control_block.DETAILS_SIZE
            other = mailbox // self.mailboxes.blocks != self.member.rank
            return other and (offset == 0 or control_block.DETAILS_OFFSET <= offset < end)
        mailbox, offset = divmod(
            index - control_block.acknowledgement_index(self.mailboxes.total, 0), control_block.ACKNOWLEDGEMENT_SIZE
        )
        return mailbox // self.mailboxes.blocks != self.member.rank and offset <= control_block.RECEIVED_MASS + 1


class ModelTransport(Transport):
    """Transport whose accesses to shared memory are scheduled by the explorer."""

    def __init__(self, scenario: Scenario, me: WorkerId) -> None:
        self.me, self.capacity, self._slots = me, scenario.capacity, scenario.slots
        self._mailboxes = scenario.mailboxes
        self._initial = {member: scenario.initial(member) for member in scenario.programs}
        self._cut = scenario.cut
        self._growing = False
        self.words = ModelWords(me, self._mailboxes, True, self._initial[me])

    @property
    def blocks(self) -> int:
        return self._mailboxes.blocks

    def generations(self) -> list[int]:
        return [TAPE("load", ("generation", rank)) for rank in range(self.capacity)]

    def appear(self) -> None:
        TAPE("store", ("generation", self.me.rank), self.me.generation + 1)

    def open(self, member: WorkerId) -> ModelWords:
        return self.words if member == self.me else ModelWords(member, self._mailboxes, False, self._initial[member])

    def slot(self, member: WorkerId, index: int) -> tuple[WorkerId, int]:
        return member, index

    def slots(self) -> int:
        if self._growing and TAPE("choose"):
            self._growing = False
            self._slots += 1
        return self._slots

    def grow(self) -> None:
        self._growing = True

    def dead(self, member: WorkerId) -> bool:
        return bool(TAPE("dead", member))

    def reachable(self, member: WorkerId) -> bool:
        return not self._cut or bool(TAPE("choose"))

    def discard(self, member: WorkerId) -> None:
        TAPE("store", ("discarded", member), 1)

    def close(self) -> None:
        pass


def number(member: WorkerId) -> int:
    return (member.rank << 20) + member.generation + 1


@dataclass
class Stream:
    """An emulated GPU stream that runs its operations as late as possible: only when an event reports them complete."""

    asked: list[Callable[[], None]]
    done: int = 0

    def run(self, until: int) -> None:
        while self.done < until:
            self.asked[self.done]()
            self.done += 1


@dataclass
class Late:
    """An event that completes after the first `until` operations of a `Stream`."""

    stream: Stream
    until: int

    def query(self) -> bool:
        if self.stream.done < self.until and not TAPE("choose"):
            return False
        self.stream.run(self.until)
        return True

    def synchronize(self) -> None:
        self.stream.run(self.until)


def _payload(message_id: MessageId) -> int:
    """Return a payload value that is unique among the sender's messages."""
    return (message_id.sequence * 10 + message_id.receiver.rank) * 10 + message_id.block + 1


SHARED = 1 << 20
"""Messages that share a slot contain this value plus the sender's step."""


@dataclass
class Player(Payload):
    """A worker as its program sees it: a message queue whose copies and merges detect torn or duplicated payloads.

    Attributes:
        stream: the device stream that runs copies and merges, or None to run them immediately on the host.
    """

    transport: ModelTransport
    mass: InitVar[int]
    stream: Stream | None = None
    messages: int = 0
    fed: bool = False
    shared: int = 0
    diverged: bool = False

    def __post_init__(self, mass: int) -> None:
        self.queue = MessageQueue(self.transport, self)
        self.algorithm = PushSum(self.queue, ScriptedPushes(), mass)

    def forget_counts(self) -> None:
        """Reset the statistics counters, which do not affect the protocol, so that equivalent states compare equal."""
        self.queue.counters = Counters()

    def result(self) -> int:
        return self.algorithm.mass

    def _ask(self, work: Callable[[], None]) -> Late | None:
        if self.stream is None:
            work()
            return None
        self.stream.asked.append(work)
        return Late(self.stream, len(self.stream.asked))

    def write(self, slot: tuple[WorkerId, int] | None, message_id: MessageId) -> Late | None:
        self.messages += 1
        return slot and self._ask(partial(self._store, slot, self.shared or _payload(message_id)))

    def approve(self, message_id: MessageId) -> bool:
        return not self.diverged

    def _store(self, slot: tuple[WorkerId, int], value: int) -> None:
        for word in range(PAYLOAD):
            TAPE("store", ("slot", *slot, word), value)

    def merge(self, slot: tuple[WorkerId, int], weight: float, step: int, message_id: MessageId) -> Late | None:
        return self._ask(partial(self._merge, slot, weight, step, message_id))

    def _merge(self, slot: tuple[WorkerId, int], weight: float, step: int, message_id: MessageId) -> None:
        values = {TAPE("load", ("slot", *slot, word)) for word in range(PAYLOAD)}
        assert values in ({_payload(message_id)}, {SHARED + step}), f"torn or stale payload {values} in {message_id}"
        assert 0 < weight <= 1
        assert message_id.sender == slot[0]
        TAPE("merge", message_id, self.transport.me)

    def push(self, rank: int, whole: bool = False) -> bool:
        peer = next((peer for peer in self.queue.peers if peer.member.rank == rank), None)
        shares = self.algorithm.mass if whole else self.algorithm.mass // 2
        return peer is not None and self.algorithm.push(peer, shares, self.messages + 1)


Operation = Callable[[Player], Any]
"""One step of a worker's program. If it returns a string, the program ends with that string as its outcome."""


@dataclass(frozen=True)
class Scenario:
    """The workers of a model-checking run, their programs, and the faults that may occur.

    Attributes:
        programs: each worker's operations. The first process of each rank below `founders` starts with its share of
            the mass. If a rank's previous process also has a program, the new process starts after that one crashes.
        crashes: how many workers may die, each at any point.
        mortal: the workers that may die; all by default.
        born_later: workers that join during the run, without mass or weights, in state JOINING.
        dead: workers that died before the search begins.
        cut: whether workers may become unreachable, and reachable again, at any moment.
        late: whether a device runs copies and merges asynchronously, some time after they were launched.
        process_steps: the initial step count of each worker that is not in `born_later`.
    """

    programs: dict[WorkerId, Sequence[Operation]]
    founders: int
    crashes: int = 1
    slots: int = 2
    blocks: int = 1
    mortal: frozenset[WorkerId] | None = None
    born_later: frozenset[WorkerId] = frozenset()
    dead: frozenset[WorkerId] = frozenset()
    cut: bool = False
    late: bool = False
    process_steps: int = 0

    @property
    def capacity(self) -> int:
        return max(member.rank for member in self.programs) + 1

    @cached_property
    def mailboxes(self) -> MailboxLayout:
        return MailboxLayout(self.capacity, self.blocks)

    def genesis(self, member: WorkerId) -> int:
        founder = member.generation == 0 and member.rank < self.founders
        return initial_masses(self.founders)[member.rank] if founder else 0

    def initial(self, member: WorkerId) -> dict[int, int]:
        state = State.JOINING if member in self.born_later else State.ACTIVE
        steps = 0 if member in self.born_later else self.process_steps
        return {
            control_block.INITIAL_MASS: self.genesis(member),
            control_block.STATE: int(state),
            control_block.PROCESS_STEPS: steps,
        }
