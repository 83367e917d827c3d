"""Transport between workers on several hosts: shared memory within a host, NIXL between hosts.

A member is on this host if its lock file is in this host's job directory.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.configs.errors import UserError
from gosgd.gossip.membership.control_words import ON_GPU, SLOT_INDEX, Lanes, Words
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.membership.member import Member
from gosgd.gossip.membership.members import JobMembers
from gosgd.gossip.transports.cuda_driver import DriverError
from gosgd.gossip.transports.cuda_ipc import CudaIpc
from gosgd.gossip.transports.remote.network_thread import ABSENCE_S, NetworkThread
from gosgd.gossip.transports.remote.nixl import Agent, LinkError, check_installed, whole_pages
from gosgd.gossip.transports.remote.registrar import Registrar
from gosgd.gossip.transports.remote.remote_member import RemoteMember
from gosgd.gossip.transports.remote.state_updates import Codec, MemberAddress
from gosgd.gossip.transports.remote.weight_fetcher import WeightFetcher
from gosgd.gossip.transports.rendezvous import Hosts
from gosgd.gossip.transports.shared_memory import SharedMemory
from gosgd.gossip.transports.vector_layout import VectorSpec

_log = logging.getLogger("gosgd")
_STILL_S = 10.0
"""Time after which steps that only other members know of are counted as steps of a lost host. It is longer than an
update from another host takes, so that steps of living workers are not counted twice."""
_UNREADABLE = (
    "got memory that other hosts cannot read ({}), expected permission to lock the memory of the slots; raise the"
    " limit (ulimit -l unlimited)"
)


class MultiHost(SharedMemory):
    """Transport of a worker to the workers of all hosts.

    Args:
        directory: of this host; its capacity and founders are those of the whole job.
        rank: of this worker.
        spec: of the weight vectors.
        hosts: of the job; their store has the addresses of all members.
        ipc: shares GPU memory, which is registered for other hosts as well; None keeps messages in host memory.
        buffers: number of messages from other hosts that there is memory for; by default that of the slots.

    Raises:
        UserError: the rank does not exist or a living process has it, or there is too little memory.
    """

    def __init__(
        self,
        directory: JobDirectory,
        rank: int,
        spec: VectorSpec,
        hosts: Hosts,
        ipc: CudaIpc | None = None,
        buffers: int = 0,
    ) -> None:
        check_installed()
        self._agent: Agent | None = None
        self._network: NetworkThread | None = None
        self._registrar: Registrar | None = None
        self._watcher = JobMembers(directory, spec.blocks)  # for the network thread: the class is not thread-safe
        super().__init__(directory, rank, spec, hosts.next_generation(rank), ipc)
        self.reaches_all = False
        self._hosts = hosts
        self._published: Tensor | None = None
        self._initial: Tensor | None = None
        self._initial_requested = False
        self._registered: dict[str, int] = {}
        self._missing_steps = 0
        self._most_known_steps = 0
        self._grew_at = 0.0
        self._metadata = b""
        codec = Codec(hosts.key)
        words = self._words[self.me]
        self._header = torch.frombuffer(words, dtype=torch.int64)
        try:
            self._agent = Agent(f"{codec.tag.hex()}/{self.me.rank}.{self.me.generation}", ipc.device if ipc else None)
            self._buffers = self._allocate_buffers(self._agent, max(1, buffers or spec.slots))
            lanes = Lanes(self.capacity, spec.blocks)
            self._fetcher = WeightFetcher(self.me, self._agent, words, lanes, spec, self._buffers)
            self._network = NetworkThread(codec, self._fetcher, self.address, self._ended_here)
        except LinkError as error:
            self.close()
            raise UserError(_UNREADABLE.format(error)) from error
        except BaseException:
            self.close()
            raise

    def _allocate_buffers(self, agent: Agent, count: int) -> list[Tensor]:
        """Allocate memory for messages from other hosts. It is GPU memory if the network can write to that."""
        spec = self.spec
        if self._gpu is not None and self.status.reads_gpu:
            try:
                buffers = [self._gpu.allocate(spec.block_size, spec.dtype)[0] for _ in range(count)]
                agent.register(*buffers)
                return buffers
            except (DriverError, LinkError) as error:
                _log.warning("worker %d: messages go through host memory: %s", self.me.rank, error)
                self.status.set_reads_gpu(False)
                self.reserve()
        buffers = [whole_pages(spec.block_size, dtype=spec.dtype) for _ in range(count)]
        agent.register(*buffers)
        return buffers

    def appear(self) -> None:
        """Make this member visible to the others; its control words must be complete.

        Raises:
            UserError: other hosts cannot read its memory.
        """
        assert self._network is not None
        if self._registrar is not None:
            return
        try:
            address = self.address()
        except LinkError as error:
            raise UserError(_UNREADABLE.format(error)) from error
        super().appear()
        self._network.start()
        self._registrar = Registrar(self._hosts, self.capacity, address, self.add_member)
        self._registrar.start()

    def add_member(self, address: MemberAddress) -> None:
        """Add a member of another host."""
        if self._network is not None and not self._is_local(address.member):
            self._network.add_member(address)

    def address(self) -> MemberAddress:
        """Return the present address of this member, after registering memory that has been added.

        Raises:
            LinkError: memory cannot be registered, and this member has not appeared yet.
        """
        assert self._agent is not None
        host = {index: self._register(f"slot {index}", slot) for index, slot in enumerate(self._host.own())}
        gpu = {} if self._gpu is None else dict(enumerate(self._gpu.own()))
        slots = host | {index | ON_GPU: self._register(f"GPU slot {index}", slot) for index, slot in gpu.items()}
        words = self._register("words", self._header)
        published = self._register("snapshots", self._published)
        initial = self._register("weights", self._initial)
        if not self._metadata:
            self._metadata = self._agent.metadata()
        device = self._buffers[0].get_device()
        return MemberAddress(self.me, self._metadata, words, slots, published, initial, device)

    def _register(self, name: str, memory: Tensor | None) -> int:
        """Register memory once and return its address. That is 0 without memory, or if other hosts cannot read it."""
        if memory is None:
            return 0
        if name not in self._registered:
            assert self._agent is not None
            try:
                self._agent.register(memory)
                self._registered[name] = memory.data_ptr()
            except LinkError as error:
                if self._network is None or not self._network.is_alive():
                    raise
                _log.warning("worker %d: other hosts cannot read its %s: %s", self.me.rank, name, error)
                self._registered[name] = 0
                self._exhausted |= {self._host, self._storage}
            self._metadata = b""
        return self._registered[name]

    def _ended_here(self) -> dict[Member, Words]:
        """Return the members of this host that have ended, if this member is the lowest one that can report them."""
        ended = {}
        for member in self._watcher.all_members():
            if self._is_local(member):
                if self._watcher.dead(member):
                    ended[member] = self._watcher.open(member)
                elif member < self.me:
                    return {}
        return ended

    def _is_local(self, member: Member) -> bool:
        return member == self.me or self.file(member, "lock").exists()

    def _remote(self, member: Member) -> RemoteMember | None:
        return None if self._network is None else self._network.members.get(member)

    # ---- Transport

    def generations(self) -> Sequence[int]:
        """Return the number of members that each rank has had, on any host."""
        here = super().generations()
        return here if self._network is None else list(map(max, here, self._network.generations))

    def all_words(self) -> list[Words]:
        """Return the control words of all members so far, those of other hosts as of their last update."""
        remote = [] if self._network is None else [one.words for one in [*self._network.members.values()]]
        return [*super().all_words(), *remote]

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all members so far; see `MemberTable.total_steps`.

        If a host has lost its memory, only members that had met its workers know their steps. They tell the others, who
        add the difference once the number has stopped growing, because then nobody who knew the steps is left.
        """
        total = super().total_steps(earlier)
        if not earlier:
            return total
        statuses = self.all_statuses()
        lost = max(status.lost_steps for status in statuses)
        seen = total + lost + self._missing_steps
        known = max(seen, *(status.known_steps for status in statuses))
        now = time.monotonic()
        if known > self._most_known_steps:
            self._most_known_steps = known
            self._grew_at = now
        elif known > seen and now - self._grew_at > _STILL_S:
            self._missing_steps += known - seen
        self.status.set_known_steps(known)
        return known - lost

    def open(self, member: Member) -> Words:
        """Return a member's control words, as far as they are known here."""
        remote = self._remote(member)
        if remote is None and self._network is not None and member not in self._words and not self._is_local(member):
            remote = self._network.remote(member)
        return super().open(member) if remote is None else remote.words

    def slot_word(self, slot: int, exact: bool, receiver: Member) -> int | None:
        """Return the SLOT word for a message, or None if the host of the receiver cannot read this slot yet."""
        word = super().slot_word(slot, exact, receiver)
        if word is None or self._remote(receiver) is None:
            return word
        name = f"GPU slot {slot}" if word & ON_GPU else f"slot {slot}"
        return word if self._registered.get(name) else None

    def slot(self, member: Member, word: int) -> Tensor:
        """Return the message that a SLOT word describes. One from another host lies in the buffer it was read to."""
        if self._remote(member) is None:
            return super().slot(member, word)
        return self.spec.decode(self._buffers[word & SLOT_INDEX], word)

    def dead(self, member: Member) -> bool:
        """Return whether the member's process has ended. For another host, a member there must have reported it."""
        remote = self._remote(member)
        return super().dead(member) if remote is None else remote.ended

    def reachable(self, member: Member) -> bool:
        """Return whether the member has sent messages lately, or has ended and its final state is known."""
        remote = self._remote(member)
        if remote is None:
            return super().reachable(member)
        gone = remote.acknowledgements_known and remote.status.gone
        return remote.reachable or remote.ended or gone

    def long_unreachable(self, member: Member) -> bool:
        """Return whether a member has been out of reach for so long that leaving members no longer wait for it."""
        remote = self._remote(member)
        return remote is not None and not self.reachable(member) and time.monotonic() - remote.heard_at > ABSENCE_S

    def acknowledgements_known(self, member: Member) -> bool:
        """Return whether all acknowledgements of an ended member are known here."""
        remote = self._remote(member)
        return self._is_local(member) if remote is None else remote.acknowledgements_known

    def same_host(self, one: Member, other: Member) -> bool:
        """Return whether both members are on this host."""
        return self._remote(one) is None and self._remote(other) is None

    def auditable(self) -> bool:
        """Return whether all control words are known here. Members of other hosts send all of them when they end."""
        assert self._network is not None
        return all(one.complete for one in [*self._network.members.values()] if one.serial or one.ended)

    def link_throughput(self) -> float | None:
        """Return the bytes per second at which recent messages from other hosts have arrived, or None without any."""
        return self._fetcher.throughput

    def discard(self, member: Member) -> None:
        """Free the memory of a member's messages."""
        remote = self._remote(member)
        if remote is None:
            super().discard(member)
        else:
            remote.discarded = True

    def publication(self, member: Member, create: bool = False) -> Tensor:
        """Return the memory for the blocks that a member has published last. For another host it is a local copy.

        Raises:
            FileNotFoundError: no snapshot has arrived yet.
        """
        remote = self._remote(member)
        if remote is None:
            found = super().publication(member, create)
            if create:
                self._published = found
            return found
        self._fetcher.watching = True
        if remote.snapshots is None:
            raise FileNotFoundError(f"no snapshot of worker {member.rank} has arrived yet")
        return remote.snapshots

    def offer_initial(self, weights: Tensor) -> None:
        """Let other hosts read the initial weights of the founders."""
        self._initial = weights
        self._fetcher.wanted = None

    def fetch_initial(self, place: Callable[[], Tensor], arrived: Callable[[], None]) -> None:
        """Read the initial weights of the founders from another host, if this is the lowest member here.

        Args:
            place: allocates memory for them.
            arrived: called by another thread when they are complete.
        """
        lower = (member for member in self.members() if member < self.me and self.same_host(member, self.me))
        if not self._initial_requested and all(map(self.dead, lower)):
            self._initial_requested = True
            self._fetcher.wanted = place(), arrived

    def close(self) -> None:
        """Send the last control words to the other hosts, then release everything."""
        if self._registrar is not None:
            self._registrar.ended.set()
        if self._network is not None and self._network.is_alive():
            self._network.stop()
        elif self._agent is not None:
            self._agent.close()
        self._watcher.close()
        super().close()
