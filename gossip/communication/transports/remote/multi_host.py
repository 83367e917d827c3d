"""Transport between workers on several hosts: shared memory within a host, NIXL between hosts.

A worker is local if its lock file is in this host's shared-memory directory.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX_MASK, ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import FinalModel, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.gpu_memory import GpuSlots
from gosgd.gossip.communication.transports.remote.local_host import LocalHost
from gosgd.gossip.communication.transports.remote.network_thread import ABSENCE_TIMEOUT_S, NetworkThread
from gosgd.gossip.communication.transports.remote.nixl import (
    Agent,
    LinkError,
    check_installed,
    page_aligned_tensor,
)
from gosgd.gossip.communication.transports.remote.registrar import PeerDiscoveryThread
from gosgd.gossip.communication.transports.remote.remote_member import RemoteControlBlock, RemotePeer
from gosgd.gossip.communication.transports.remote.state_updates import (
    Codec,
    NoteUpdate,
    WorkerAddress,
)
from gosgd.gossip.communication.transports.remote.weight_fetcher import Download, WeightFetcher
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.slot_storage import SlotStorage
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_REGISTRATION_ERROR = (
    "got memory that other hosts cannot read ({}), expected permission to lock the memory of the message buffers;"
    " raise the limit (ulimit -l unlimited)"
)


class MultiHost(SharedMemory):
    """Connects a worker to its peers on all hosts.

    Args:
        directory: this host's shared-memory directory. Its worker counts refer to the whole job.
        hosts: provides the store in which workers publish their addresses.
        ipc: allocates GPU message buffers. If None, messages use host memory.
        buffers: number of receive buffers for remote messages. Defaults to the number of send buffers, `spec.slots`.
        local_gpu_slots: if not 0, other hosts do not access GPU memory. All send buffers are then in host memory, and
            this many of them have a twin in GPU memory for the peers on this host.

    Attributes:
        poll_callbacks: callbacks that the network thread calls with the current time on every iteration.
        reads_remote_publications: whether to download remote workers' weight snapshots for evaluation.

    Raises:
        UserError: the rank is out of range or already in use, or there is not enough memory.
    """

    def __init__(
        self,
        directory: ShmDirectory,
        rank: int,
        spec: VectorSpec,
        hosts: Hosts,
        ipc: CudaIpc | None = None,
        buffers: int = 0,
        local_gpu_slots: int = 0,
    ) -> None:
        check_installed()
        self._local_gpu_slots = local_gpu_slots
        self._agent: Agent | None = None
        self._network: NetworkThread | None = None
        self._registrar: PeerDiscoveryThread | None = None
        self._local_host: LocalHost | None = None
        super().__init__(directory, rank, spec, hosts.next_generation(rank), ipc)
        self._network_gpu = None if local_gpu_slots else self._gpu  # the GPU memory that other hosts access
        self.reaches_all = False
        self.hosts = hosts
        self._published_weights: Tensor | None = None
        self._offers: dict[str, Tensor] = {}
        self._registered_addresses: dict[str, int] = {}
        self.poll_callbacks: list[Callable[[float], None]] = []
        self.reads_remote_publications = True
        self._metadata = b""
        self._cached_address: tuple[tuple[int, ...], WorkerAddress] | None = None
        codec = Codec(hosts.key)
        control_words = self._words[self.me]
        self._control_tensor = torch.frombuffer(control_words, dtype=torch.int64)
        try:
            self._local_host = LocalHost(directory, self.me, spec.blocks)
            self._history = self._local_host.history
            device = ipc.device if ipc and self._network_gpu else None
            agent_name = f"{codec.tag.hex()}/{self.me.rank}.{self.me.generation}"
            self._agent = Agent(agent_name, device, hosts.address, use_rdma=not hosts.elastic)
            self._receive_buffers = self._allocate_buffers(self._agent, max(1, buffers or spec.slots))
            mailboxes = MailboxLayout(self.capacity, spec.blocks)
            self._fetcher = WeightFetcher(self.me, self._agent, control_words, mailboxes, spec, self._receive_buffers)
            self.snapshot_budget = self._fetcher.snapshot_budget
            self._network = NetworkThread(
                codec,
                self._fetcher,
                self.address,
                self._local_host,
                self._run_poll_callbacks,
                partial(self.slot, self.me),
            )
            for address in self._local_host.saved_addresses():
                self.add_member(address)
        except LinkError as error:
            self.close()
            raise UserError(_REGISTRATION_ERROR.format(error)) from error
        except BaseException:
            self.close()
            raise

    def _allocate_buffers(self, agent: Agent, count: int) -> list[Tensor]:
        """Allocate receive buffers for remote messages, in GPU memory if the network can write there directly."""
        spec = self.spec
        if self._network_gpu is not None and self.status.reads_gpu:
            try:
                buffers = [self._network_gpu.allocate() for _ in range(count)]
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
        buffers = [page_aligned_tensor(spec.slot_size, dtype=spec.slot_dtype) for _ in range(count)]
        agent.register(*buffers)
        return buffers

    @property
    def _storage(self) -> SlotStorage:
        return self._host_slots if self._local_gpu_slots else super()._storage

    def _reserve_gpu_slots(self, gpu: GpuSlots) -> None:
        if not self._local_gpu_slots:
            super()._reserve_gpu_slots(gpu)
        elif all(self.status_of(worker).reads_gpu for worker in self._live_workers() if self.is_local(worker)):
            gpu.reserve(self._local_gpu_slots)

    def _reads_gpu(self, receiver: WorkerId) -> bool:
        return super()._reads_gpu(receiver) and (not self._local_gpu_slots or self._remote(receiver) is None)

    def slots_for(self, receiver: WorkerId) -> range:
        """Leave the first buffers, which have twins in GPU memory, to the local peers."""
        slots = range(self.slots())
        return slots[::-1] if self._local_gpu_slots and self._remote(receiver) is not None else slots

    def describe_slots(self, device: torch.device) -> str:
        description = super().describe_slots(device)
        if self._local_gpu_slots and self.in_gpu_memory:
            return f"{description}, and host memory for other hosts"
        return description

    def appear(self) -> None:
        """Publish this worker's address and start networking. Raises `UserError` if memory registration fails."""
        assert self._network is not None
        if self._registrar is not None:
            return
        try:
            address = self.address()
        except LinkError as error:
            raise UserError(_REGISTRATION_ERROR.format(error)) from error
        super().appear()
        self._network.start()
        self._registrar = PeerDiscoveryThread(self.hosts, self.capacity, address, self.add_member)
        self._registrar.start()

    def add_member(self, address: WorkerAddress) -> None:
        """Register a remote peer. Addresses of local workers are ignored."""
        if self._network is not None and not self.is_local(address.member):
            self._network.add_member(address)

    def address(self) -> WorkerAddress:
        """Register any newly allocated memory with NIXL, and return this worker's current address.

        Raises:
            LinkError: registration failed before the network thread started. Later failures are only logged.
        """
        # The network thread asks on every poll. Memory is only ever added, so these counts identify the address.
        gpu_slots = self._network_gpu.count if self._network_gpu else 0
        key = self._host_slots.count, gpu_slots, self._published_weights is not None, len(self._offers)
        if self._cached_address is None or self._cached_address[0] != key:
            self._cached_address = key, self._build_address()
        return self._cached_address[1]

    def _build_address(self) -> WorkerAddress:
        assert self._agent is not None
        host_slots = {index: self._register(f"slot {index}", slot) for index, slot in enumerate(self._host_slots.own())}
        gpu = {} if self._network_gpu is None else dict(enumerate(self._network_gpu.own()))
        slots = host_slots | {index | ON_GPU: self._register(f"GPU slot {index}", slot) for index, slot in gpu.items()}
        control_ptr = self._register("words", self._control_tensor)
        published_ptr = self._register("snapshots", self._published_weights)
        offers = {name: self._register(name, tensor) for name, tensor in self._offers.copy().items()}
        if not self._metadata:
            self._metadata = self._agent.metadata()
        device = self._receive_buffers[0].get_device()
        return WorkerAddress(self.me, self._metadata, control_ptr, slots, published_ptr, device, offers=offers)

    def _register(self, name: str, memory: Tensor | None) -> int:
        """Register a tensor with NIXL once and return its address, or 0 if it is None or cannot be registered."""
        if memory is None:
            return 0
        if name not in self._registered_addresses:
            assert self._agent is not None
            try:
                if name in self._offers:  # it may also be the destination of a download
                    self._fetcher.register(memory)
                else:
                    self._agent.register(memory)
                self._registered_addresses[name] = memory.data_ptr()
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
                self._registered_addresses[name] = 0
                self._full_storages |= {self._host_slots, self._storage}
            self._metadata = b""
        return self._registered_addresses[name]

    def _run_poll_callbacks(self, now: float) -> None:
        for callback in self.poll_callbacks:
            callback(now)

    def grow_to(self, slots: int, reason: str) -> None:
        """Allocate message buffers in the background until there are `slots` in total. Thread-safe."""
        self._add_slots(self._storage, slots, reason, planned=True)

    def is_local(self, member: WorkerId) -> bool:
        return member == self.me or self.file(member, "lock").exists()

    def _remote(self, worker_id: WorkerId) -> RemotePeer | None:
        return None if self._network is None else self._network.members.get(worker_id)

    @property
    def local_host(self) -> LocalHost:
        assert self._local_host is not None
        return self._local_host

    def remotes(self) -> list[RemotePeer]:
        return [] if self._network is None else [*self._network.members.values()]

    # ---- this worker

    def ended_predecessors(self) -> list[WorkerId]:
        return [member for member in self.workers_with_file(self.me.rank, "lock") if member < self.me]

    # ---- local and remote peers

    def generations(self) -> Sequence[int]:
        """Return the number of processes known to have started for each rank, on any host."""
        local_generations = super().generations()
        return (
            local_generations if self._network is None else list(map(max, local_generations, self._network.generations))
        )

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        remote_ids = [
            peer.member for peer in self.remotes() if peer.member.rank == rank and peer.serial and not peer.forgotten
        ]
        return sorted(member for member in {*super().members_of(rank, count), *remote_ids} if member.generation < count)

    def all_words(self) -> list[ControlBlock]:
        """Return the status arrays of all tracked workers. For remote workers, these are the last copies received."""
        return [*super().all_words(), *(peer.words for peer in self.remotes())]

    def _update_history(self) -> JobHistory:
        """Record the local workers' current steps in the history. The network thread records remote workers."""
        super().generations()
        for worker_ids in self._workers_by_rank.values():
            for worker_id in worker_ids:
                self._history.record(worker_id, self.status_of(worker_id))
        # Until this worker is visible to its peers, the loop above does not include it.
        if self.me.rank not in self._workers_by_rank or self._workers_by_rank[self.me.rank][-1] != self.me:
            self._history.record(self.me, self.status)
        return self._history

    def total_steps(self, earlier: bool = False) -> int:
        """Like `MemberTable.total_steps`, but also counts the steps of workers on lost hosts."""
        history = self._update_history()
        return history.steps_in_weights if earlier else history.steps

    def lost_steps(self) -> int:
        return self._update_history().lost_steps

    def phase(self) -> int:
        return self._update_history().phase

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a worker's status array. For a remote worker, this is a local copy of the fields received so far."""
        remote = self._remote(member)
        if remote is not None:
            return remote.words
        return super().open(member) if member in self._words or self.is_local(member) else RemoteControlBlock()

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        word = super().slot_word(slot, exact, receiver)
        if word is None or self._remote(receiver) is None:
            return word
        name = f"GPU slot {slot}" if word & ON_GPU else f"slot {slot}"
        return word if self._registered_addresses.get(name) else None

    def slot(self, member: WorkerId, word: int) -> Tensor:
        """Return the message buffer whose index is encoded in `word`. For a remote sender, it is a downloaded copy."""
        if self._remote(member) is None:
            return super().slot(member, word)
        return self.spec.decode(self._receive_buffers[word & SLOT_INDEX_MASK], word)

    def dead(self, member: WorkerId) -> bool:
        """Return whether a worker has exited. A remote exit is known only after a peer has reported it."""
        remote = self._remote(member)
        if remote is not None:
            return remote.ended
        return super().dead(member) if member in self._lock_probes or self.is_local(member) else True

    def has_ended(self, member: WorkerId) -> bool:
        if self._history.has_ended(member) or self.generations()[member.rank] > member.generation + 1:
            return True
        return (self._remote(member) is not None or self.is_local(member)) and self.dead(member)

    def post_note(self, text: str) -> None:
        assert self._network is not None
        self._network.note = NoteUpdate(self.me, self._network.note.edition + 1, text, self.totals)
        super().post_note(text)

    def post_totals(self, text: str) -> None:
        super().post_totals(text)
        if self._network is not None:
            self.post_note(self._network.note.text)

    def clock_offset(self) -> float | None:
        if 0 in self.hosts.local_ranks:
            return 0.0
        return next((peer.clock.lead() for peer in self.remotes() if peer.member.rank == 0), None)

    def note_of(self, member: WorkerId) -> str:
        remote = self._remote(member)
        return super().note_of(member) if remote is None else remote.note

    def reachable(self, member: WorkerId) -> bool:
        """Return whether a worker has been heard from recently, or has exited with a known final state."""
        remote = self._remote(member)
        if remote is None:
            return super().reachable(member)
        has_left = remote.acknowledgements_known and remote.status.gone
        return remote.reachable or remote.ended or has_left

    def readable(self, member: WorkerId) -> bool:
        """Remote messages are always readable, because they become visible only after they have been downloaded.

        This holds even if the sender is now unreachable. Its unread message would otherwise block a receive buffer.
        """
        return self._remote(member) is not None or super().readable(member)

    def is_present(self, member: WorkerId) -> bool:
        """Return whether a worker is alive and was recently reachable, even if it has stopped exchanging weights."""
        remote = self._remote(member)
        if remote is None:
            return not self.dead(member)
        return not remote.ended and (remote.reachable or time.monotonic() - remote.heard_at <= ABSENCE_TIMEOUT_S)

    def evaluated_here(self, member: WorkerId) -> bool:
        """In an elastic job, evaluate only local workers, to avoid sending every worker's weights to every host."""
        return not self.hosts.elastic or self._remote(member) is None

    def long_unreachable(self, member: WorkerId) -> bool:
        remote = self._remote(member)
        return (
            remote is not None and not self.reachable(member) and time.monotonic() - remote.heard_at > ABSENCE_TIMEOUT_S
        )

    def acknowledgements_known(self, member: WorkerId) -> bool:
        remote = self._remote(member)
        if remote is not None:
            return remote.acknowledgements_known
        # A worker whose rank was reassigned to another host may still be alive.
        return self.is_local(member) and (self.status_of(member).gone or self.dead(member))

    def round_trip_s(self, member: WorkerId) -> float:
        remote = self._remote(member)
        return 0.0 if remote is None else remote.clock.round_trip_s

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        """Return whether both workers are on this host."""
        return self._remote(one) is None and self._remote(other) is None

    def auditable(self) -> bool:
        """Return whether push-sum conservation can be checked: each remote worker sent its counters or never will."""
        if self.status.final_model == FinalModel.HELD:  # all other workers have already left the job
            return True
        return all(peer.complete or not self.is_present(peer.member) for peer in self.remotes() if peer.serial)

    def words_known(self, member: WorkerId) -> bool:
        """Return whether this host has all of a worker's shared state. Remote workers send it when they leave."""
        remote = self._remote(member)
        return member in self._words if remote is None else remote.complete

    def ranks_with_unknown_words(self) -> set[int]:
        known_workers = {member for member in self.all_members() if self.words_known(member)}
        return self._update_history().ranks_with_other_workers(known_workers)

    def discard(self, member: WorkerId) -> None:
        remote = self._remote(member)
        if remote is None:
            super().discard(member)
        else:
            remote.discarded = True
        self._drop_predecessors(member)

    def _drop_predecessors(self, worker_id: WorkerId) -> None:
        """Forget the earlier processes of an exited worker's rank, and delete their leftover files on this host."""
        for remote in self.remotes():
            if remote.member.rank == worker_id.rank and remote.member < worker_id:
                remote.forgotten = True
        self._update_history()
        local_workers = self.workers_with_file(worker_id.rank, "lock")
        for old_id in local_workers:
            if old_id >= worker_id or self.directory.glob(f"{old_id.rank}-{old_id.generation}.*-*"):
                continue  # keep processes whose message buffers still exist, as those may be unread
            if self.words[control_block.PUBLISH_COUNT] >= self.blocks:  # keep at least one snapshot for recovery
                self.file(old_id, "published").unlink(missing_ok=True)
            # Keep the files of the rank's newest local process, because local peers still open them.
            if old_id != local_workers[-1] and not self.file(old_id, "published").exists():
                for suffix in ("words", "lock"):
                    self.file(old_id, suffix).unlink(missing_ok=True)

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the ring buffer with a worker's weight snapshot. For a remote worker, this is a downloaded copy."""
        remote = self._remote(member)
        if remote is None:
            ring_buffer = super().publication(member, create)
            if create:
                self._published_weights = ring_buffer
            return ring_buffer
        self.fetch_snapshots()
        if remote.snapshots is None:
            raise FileNotFoundError(f"no snapshot of worker {member.rank} has arrived yet")
        return remote.snapshots

    @property
    def can_fetch_snapshots(self) -> bool:
        return self.reads_remote_publications and not self.hosts.elastic

    def fetch_snapshots(self) -> None:
        """From now on, download the weight snapshots of remote workers, if this job evaluates them."""
        self._fetcher.fetches_snapshots = self.can_fetch_snapshots

    def stop_fetching_snapshots(self) -> None:
        self.reads_remote_publications = self._fetcher.fetches_snapshots = False

    def published_step(self, member: WorkerId) -> int:
        """Return the global step of a worker's latest snapshot, even if it has not been downloaded."""
        remote = self._remote(member)
        return self.status_of(member).published_at if remote is None else remote.published_step

    def send_status(self, member: WorkerId) -> None:
        """Send this worker's status to a peer now, instead of with the next periodic update."""
        if (remote := self._remote(member)) is not None:
            remote.answer = True

    def offer(self, name: str, tensor: Tensor) -> None:
        """Let other hosts `fetch` a tensor in host memory. Each name can be offered only once."""
        self._offers[name] = tensor

    def remote_offers(self) -> list[tuple[WorkerId, str]]:
        """Return the owner and name of all tensors that live remote workers offer, sorted by rank."""
        return sorted(
            (remote.member, name)
            for remote in self.remotes()
            if remote.address is not None and self.is_present(remote.member)
            for name, pointer in remote.address.offers.items()
            if pointer
        )

    def fetch(
        self,
        name: str,
        tensor: Tensor,
        source: WorkerId | None = None,
        span: slice = slice(0, None),
    ) -> threading.Event:
        """Start downloading an offered tensor, in place of any earlier request. Return the event of its arrival.

        Args:
            source: the worker to read from; by default any that offers `name`.
            span: the elements to read.
        """
        download = self._fetcher.pending_request = Download(name, tensor, source, span, threading.Event())
        return download.has_arrived

    def cancel_fetch(self) -> None:
        self._fetcher.pending_request = None

    def close(self) -> None:
        """Send this worker's final state to the other hosts, and release all resources."""
        if self._registrar is not None:
            self._registrar.ended.set()
        # A stopping worker does not wait for its readers. One that only leaves may join again, and must not leak.
        is_stopping = self.deadline.at < math.inf and (self.deadline.has_checkpoints or self.deadline.has_passed)
        if self._agent is not None and is_stopping:
            self._agent.keep_until_exit()
        if self._network is not None and self._network.is_alive():
            self._network.stop()
        elif self._agent is not None:
            self._agent.close()
        if self._local_host is not None:
            self._local_host.close()
        super().close()
