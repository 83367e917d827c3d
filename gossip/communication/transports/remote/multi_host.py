"""Transport between workers on several hosts: shared memory within a host, NIXL between hosts.

A member is on this host if its lock file is in this host's job directory.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import FinalModel, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.remote.local_host import LocalHost
from gosgd.gossip.communication.transports.remote.network_thread import ABSENCE_S, NetworkThread
from gosgd.gossip.communication.transports.remote.nixl import Agent, LinkError, check_installed, use_only, whole_pages
from gosgd.gossip.communication.transports.remote.registrar import Registrar
from gosgd.gossip.communication.transports.remote.remote_member import RemoteMember, RemoteWords
from gosgd.gossip.communication.transports.remote.state_updates import Codec, MemberAddress, NoteUpdate
from gosgd.gossip.communication.transports.remote.weight_fetcher import WeightFetcher
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_UNREADABLE = (
    "got memory that other hosts cannot read ({}), expected permission to lock the memory of the message buffers;"
    " raise the limit (ulimit -l unlimited)"
)


class MultiHost(SharedMemory):
    """Transport of a worker to the workers of all hosts.

    Args:
        directory: of this host; its capacity and founders are those of the whole job.
        hosts: of the job; their store has the addresses of all members.
        ipc: shares GPU memory, which is registered for other hosts as well; None keeps messages in host memory.
        buffers: number of messages from other hosts that there is memory for; by default that of the slots.

    Attributes:
        regular_tasks: functions that the network thread calls again and again, with the time.
        reads_remote_publications: whether the weights that other hosts publish may cross the network.

    Raises:
        UserError: the rank does not exist or a living process has it, or there is too little memory.
    """

    def __init__(
        self,
        directory: ShmDirectory,
        rank: int,
        spec: VectorSpec,
        hosts: Hosts,
        ipc: CudaIpc | None = None,
        buffers: int = 0,
    ) -> None:
        check_installed()
        if hosts.interface is not None:
            use_only(hosts.interface)
        self._agent: Agent | None = None
        self._network: NetworkThread | None = None
        self._registrar: Registrar | None = None
        self._local_host: LocalHost | None = None
        super().__init__(directory, rank, spec, hosts.next_generation(rank), ipc)
        self.reaches_all = False
        self.hosts = hosts
        self._published: Tensor | None = None
        self._initial: Tensor | None = None
        self._registered: dict[str, int] = {}
        self._final: Tensor | None = None
        self.regular_tasks: list[Callable[[float], None]] = []
        self.reads_remote_publications = True
        self._metadata = b""
        codec = Codec(hosts.key)
        words = self._words[self.me]
        self._header = torch.frombuffer(words, dtype=torch.int64)
        try:
            self._local_host = LocalHost(directory, self.me, spec.blocks)
            self._history = self._local_host.history
            self._agent = Agent(f"{codec.tag.hex()}/{self.me.rank}.{self.me.generation}", ipc.device if ipc else None)
            self._buffers = self._allocate_buffers(self._agent, max(1, buffers or spec.slots))
            mailboxes = MailboxLayout(self.capacity, spec.blocks)
            self._fetcher = WeightFetcher(self.me, self._agent, words, mailboxes, spec, self._buffers)
            self._network = NetworkThread(codec, self._fetcher, self.address, self._local_host, self._run_regular_tasks)
            for address in self._local_host.saved_addresses():
                self.add_member(address)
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
                _log.warning(
                    "worker %d: cannot receive from other hosts directly into GPU memory, so messages go through host"
                    " memory: %s",
                    self.me.rank,
                    error,
                )
                self.status.set_reads_gpu(False)
                self.reserve()
        buffers = [whole_pages(spec.slot_size, dtype=spec.slot_dtype) for _ in range(count)]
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
        self._registrar = Registrar(self.hosts, self.capacity, address, self.add_member)
        self._registrar.start()

    def add_member(self, address: MemberAddress) -> None:
        """Add a member of another host."""
        if self._network is not None and not self.is_local(address.member):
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
        final = self._register("final model", self._final)
        if not self._metadata:
            self._metadata = self._agent.metadata()
        device = self._buffers[0].get_device()
        return MemberAddress(self.me, self._metadata, words, slots, published, initial, device, final=final)

    def _register(self, name: str, memory: Tensor | None) -> int:
        """Register memory once and return its address. That is 0 without memory, or if other hosts cannot read it."""
        if memory is None:
            return 0
        if name not in self._registered:
            assert self._agent is not None
            try:
                if not self._fetcher.has_registered(memory):  # pages must not be locked twice
                    self._agent.register(memory)
                self._registered[name] = memory.data_ptr()
            except LinkError as error:
                if self._network is None or not self._network.is_alive():
                    raise
                _log.warning(
                    "worker %d: cannot register its buffer %r for network transfers, so other hosts cannot read that"
                    " buffer: %s",
                    self.me.rank,
                    name,
                    error,
                )
                self._registered[name] = 0
                self._exhausted |= {self._host, self._storage}
            self._metadata = b""
        return self._registered[name]

    def _run_regular_tasks(self, now: float) -> None:
        for task in self.regular_tasks:
            task(now)

    def grow_to(self, slots: int, reason: str) -> None:
        """Add slots in the background until there are this many. Any thread may call this."""
        self._add_slots(self._storage, slots, reason, planned=True)

    def is_local(self, member: WorkerId) -> bool:
        """Return whether a member is on this host."""
        return member == self.me or self.file(member, "lock").exists()

    def _remote(self, member: WorkerId) -> RemoteMember | None:
        return None if self._network is None else self._network.members.get(member)

    @property
    def local_host(self) -> LocalHost:
        """The members of this host, and the history of the job as it is known here."""
        assert self._local_host is not None
        return self._local_host

    def remotes(self) -> list[RemoteMember]:
        """Return the known members of other hosts."""
        return [] if self._network is None else [*self._network.members.values()]

    # ---- this member

    def ended_predecessors(self) -> list[WorkerId]:
        """Return the earlier members of this rank on this host. No other member may be here to free their slots."""
        return [member for member in self.members_with_file(self.me.rank, "lock") if member < self.me]

    # ---- members of all hosts

    def generations(self) -> Sequence[int]:
        """Return for each rank one more than the generation of its newest known member, on any host."""
        here = super().generations()
        return here if self._network is None else list(map(max, here, self._network.generations))

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        """Return the newest members of a rank with a generation below `count`, on any host, oldest first."""
        remote = [one.member for one in self.remotes() if one.member.rank == rank and one.serial and not one.forgotten]
        return sorted(member for member in {*super().members_of(rank, count), *remote} if member.generation < count)

    def all_words(self) -> list[ControlBlock]:
        """Return the control words of the newest members, those of other hosts as of their last update."""
        return [*super().all_words(), *(one.words for one in self.remotes())]

    def _update_history(self) -> JobHistory:
        """Add the present steps of this host to the history. The network thread adds those of other hosts."""
        super().generations()
        for members in self._of_rank.values():
            for member in members:
                self._history.record(member, self.status_of(member))
        if self.me.rank not in self._of_rank or self._of_rank[self.me.rank][-1] != self.me:  # it has not appeared
            self._history.record(self.me, self.status)
        return self._history

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all members so far, also of lost hosts; see `MemberTable.total_steps`."""
        history = self._update_history()
        return history.contained_steps if earlier else history.steps

    def lost_steps(self) -> int:
        """Return the number of steps that no weights contain, because all workers died after them."""
        return self._update_history().lost_steps

    def phase(self) -> int:
        """Return the `JobPhase` of the job."""
        return self._update_history().phase

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a member's control words, as far as they are known here."""
        remote = self._remote(member)
        if remote is not None:
            return remote.words
        return super().open(member) if member in self._words or self.is_local(member) else RemoteWords()

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Return the SLOT word for a message, or None if the host of the receiver cannot read this slot yet."""
        word = super().slot_word(slot, exact, receiver)
        if word is None or self._remote(receiver) is None:
            return word
        name = f"GPU slot {slot}" if word & ON_GPU else f"slot {slot}"
        return word if self._registered.get(name) else None

    def slot(self, member: WorkerId, word: int) -> Tensor:
        """Return the message that a SLOT word describes. One from another host lies in the buffer it was read to."""
        if self._remote(member) is None:
            return super().slot(member, word)
        return self.spec.decode(self._buffers[word & SLOT_INDEX], word)

    def dead(self, member: WorkerId) -> bool:
        """Return whether the member's process has ended. For another host, a member there must have reported it."""
        remote = self._remote(member)
        if remote is not None:
            return remote.ended
        return super().dead(member) if member in self._probes or self.is_local(member) else True

    def has_ended(self, member: WorkerId) -> bool:
        """Return whether a member has ended or has been replaced. Unlike `dead`, this is False for an unknown one."""
        if self._history.has_ended(member) or self.generations()[member.rank] > member.generation + 1:
            return True
        return (self._remote(member) is not None or self.is_local(member)) and self.dead(member)

    def post_note(self, text: str) -> None:
        """Replace the note of this member, on this host and on the others."""
        assert self._network is not None
        self._network.note = NoteUpdate(self.me, self._network.note.edition + 1, text)
        super().post_note(text)

    def note_of(self, member: WorkerId) -> str:
        """Return the newest note of a member that has arrived here, or an empty text."""
        remote = self._remote(member)
        return super().note_of(member) if remote is None else remote.note

    def reachable(self, member: WorkerId) -> bool:
        """Return whether the member has sent messages lately, or has ended and its final state is known."""
        remote = self._remote(member)
        if remote is None:
            return super().reachable(member)
        gone = remote.acknowledgements_known and remote.status.gone
        return remote.reachable or remote.ended or gone

    def readable(self, member: WorkerId) -> bool:
        """Return True: a message from another host is announced here only after it has arrived.

        If it waited for the return of a lost host, it would occupy its buffer for good.
        """
        return self._remote(member) is not None or super().readable(member)

    def is_present(self, member: WorkerId) -> bool:
        """Return whether a member is neither dead nor out of reach for long, even if it has left the queue."""
        remote = self._remote(member)
        if remote is None:
            return not self.dead(member)
        return not remote.ended and (remote.reachable or time.monotonic() - remote.heard_at <= ABSENCE_S)

    def evaluated_here(self, member: WorkerId) -> bool:
        """Return whether the evaluations of this host include a member.

        In an elastic job they include this host only. Otherwise all weights would cross the network to every host.
        """
        return not self.hosts.elastic or self._remote(member) is None

    def long_unreachable(self, member: WorkerId) -> bool:
        """Return whether a member has been out of reach for so long that leaving members no longer wait for it."""
        remote = self._remote(member)
        return remote is not None and not self.reachable(member) and time.monotonic() - remote.heard_at > ABSENCE_S

    def acknowledgements_known(self, member: WorkerId) -> bool:
        """Return whether all acknowledgements of an ended member are known here."""
        remote = self._remote(member)
        if remote is not None:
            return remote.acknowledgements_known
        # A member whose rank has been given to another host may still be alive.
        return self.is_local(member) and (self.status_of(member).gone or self.dead(member))

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        """Return whether both members are on this host."""
        return self._remote(one) is None and self._remote(other) is None

    def auditable(self) -> bool:
        """Return whether every member of another host has sent all its control words, or never will."""
        if self.status.final_model == FinalModel.HELD:  # the others have left, and their mass is with the last one
            return True
        return all(one.complete or not self.is_present(one.member) for one in self.remotes() if one.serial)

    def words_known(self, member: WorkerId) -> bool:
        """Return whether all control words of a member are known here. Those of other hosts send them at the end."""
        remote = self._remote(member)
        return member in self._words if remote is None else remote.complete

    def ranks_with_unknown_words(self) -> set[int]:
        """Return the ranks that have had a member whose control words are not known here, or no longer."""
        known = {member for member in self.all_members() if self.words_known(member)}
        return self._update_history().ranks_with_others_than(known)

    def link_throughput(self) -> float | None:
        """Return the bytes per second at which recent messages from other hosts have arrived, or None without any."""
        return self._fetcher.throughput

    def discard(self, member: WorkerId) -> None:
        """Free the memory of a member's messages."""
        remote = self._remote(member)
        if remote is None:
            super().discard(member)
        else:
            remote.discarded = True
        self._forget_before(member)

    def _forget_before(self, member: WorkerId) -> None:
        """Drop the members that had a rank before an ended one, and the files that they have left on this host."""
        for remote in self.remotes():
            if remote.member.rank == member.rank and remote.member < member:
                remote.forgotten = True
        self._update_history()
        here = self.members_with_file(member.rank, "lock")
        for old in here:
            if old >= member or self.directory.glob(f"{old.rank}-{old.generation}.*-*"):
                continue  # slots remain while a worker has not read the message in one of them
            if self.words[control_block.PUBLISHED] >= self.blocks:  # a restart needs the weights of one member
                self.file(old, "published").unlink(missing_ok=True)
            if old != here[-1] and not self.file(old, "published").exists():  # the board names the last one
                for kind in ("words", "lock"):
                    self.file(old, kind).unlink(missing_ok=True)

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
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
        self._fetcher.watching = self.reads_remote_publications and self.evaluated_here(member)
        if remote.snapshots is None:
            raise FileNotFoundError(f"no snapshot of worker {member.rank} has arrived yet")
        return remote.snapshots

    def offer_vector(self, weights: Tensor, final: bool = False) -> None:
        """Let other hosts read a whole vector: the initial weights of the job, or its final ones."""
        if final:
            self._final = weights
        else:
            self._initial = weights

    def fetch_vector(self, weights: Tensor, arrived: Callable[[], None], final: bool = False) -> None:
        """Read such a vector from any host that offers it. Another thread calls `arrived` when it is complete."""
        self._fetcher.wants_final = final
        self._fetcher.wanted = weights, arrived

    def cancel_fetch(self) -> None:
        """Stop looking for the vector of `fetch_vector`."""
        self._fetcher.wanted = None

    def close(self) -> None:
        """Send other hosts the last control words, and release everything."""
        if self._registrar is not None:
            self._registrar.ended.set()
        if self._network is not None and self._network.is_alive():
            self._network.stop()
        elif self._agent is not None:
            self._agent.close()
        if self._local_host is not None:
            self._local_host.close()
        super().close()
