"""Emulated hosts on one machine, each with its own job directory and optionally its own network namespace.

`Hosts` distributes a job's workers over the hosts. The namespaces come from benchmarks.common.network_namespaces.
"""

import contextlib
import importlib.util
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Sequence
from typing import Any

from support.device_members import DeviceActor
from support.members import Actor, Cluster
from support.remote_objects import Handle, in_new_process, until
from torch.distributed import HashStore

from benchmarks.common import network_namespaces
from benchmarks.common.network_namespaces import Network
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, root
from gosgd.gossip.communication.store.rendezvous import Hosts as JobHosts
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.remote.state_updates import WorkerAddress
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

KEY = b"of these tests"


def stand_still(member: Any) -> contextlib.ExitStack:
    """Make a worker unresponsive but keep its connections open, like SIGSTOP, until the returned stack is closed."""
    stands = threading.Event()

    def exchange(now: float) -> None:
        stands.set()
        time.sleep(0.02)

    member._network._exchange = exchange
    until(stands.is_set)  # wait for the current round of the network thread, which could still send updates
    undo = contextlib.ExitStack()
    undo.callback(delattr, member._network, "_exchange")
    return undo


def why_no_nixl() -> str:
    """Return why NIXL, which multi-host tests need, is unavailable, or an empty string if it works."""
    if not importlib.util.find_spec("nixl"):
        return "nixl is not installed"
    try:
        importlib.import_module("nixl._api")
    except ImportError as error:
        return f"nixl is not installed as it should be: {error}"
    return ""


def why_no_network() -> str:
    """Return why network namespaces or NIXL are unavailable, or an empty string if both work."""
    return network_namespaces.why_none() or why_no_nixl()


def alone(rank: int, generation: int = 0) -> JobHosts:
    """Return `JobHosts` with a private store in which `rank` was started `generation` times. Tests add the peers."""
    store = HashStore()
    store.add(f"job/lives/{rank}", generation)
    return JobHosts(store, KEY, "job", (), ())


class Abroad(Actor):
    """An `Actor` in a multi-host job."""

    def enter(self, place: Any, rank: int, dimension: int, slots: int) -> MultiHost:
        directory, generation = self.arrive(*place)
        return MultiHost(directory, rank, VectorSpec(dimension, slots=slots), alone(rank, generation))

    def arrive(self, path: str, generation: int, namespace: str) -> tuple[ShmDirectory, int]:
        """Enter a host's network namespace and open its job directory."""
        if namespace:
            network_namespaces.move_to(namespace)
        return ShmDirectory.open(path), generation

    def address(self) -> WorkerAddress:
        return self.transport.address()

    def add_member(self, address: WorkerAddress) -> None:
        self.transport.add_member(address)

    def readable(self) -> bool:
        """Return whether all peers can read all slots. A background thread registers new slots for remote access."""
        slots, peers = range(self.transport.slots()), self.queue.peers
        return all(self.transport.slot_word(slot, False, peer.member) is not None for slot in slots for peer in peers)

    def reached(self) -> list[int]:
        """Return the ranks of the reachable peers."""
        return sorted(peer.member.rank for peer in self.queue.reachable())

    def counts(self) -> list[int]:
        return list(self.transport.generations())


class AbroadOnDevice(DeviceActor, Abroad):
    """A multi-host `Actor` whose message buffers are in emulated GPU memory."""

    def enter(self, place: Any, rank: int, dimension: int, slots: int) -> MultiHost:  # type: ignore[override]
        directory, generation = self.arrive(*place)
        ipc = self.prepare(directory, dimension)
        return MultiHost(directory, rank, VectorSpec(dimension, slots=slots), alone(rank, generation), ipc)


class AbroadThroughHost(DeviceActor, Abroad):
    """A multi-host `Actor` with weights on a device and message buffers in host memory."""

    def enter(self, place: Any, rank: int, dimension: int, slots: int) -> MultiHost:  # type: ignore[override]
        self.prepare(ShmDirectory.open(place[0]), dimension)
        return Abroad.enter(self, place, rank, dimension, slots)


class AbroadOnGpu(AbroadOnDevice):
    """A multi-host `Actor` whose message buffers are in GPU memory."""

    kind = "cuda"


class AbroadOnGpuThroughHost(AbroadThroughHost):
    """A multi-host `Actor` on a GPU. Its message buffers are in pinned host memory, used by NIXL and by GPU copies."""

    kind = "cuda"


class Union(MemberTable):
    """A combined view of the workers on all hosts, used to audit the total mass."""

    def __init__(self, views: Sequence[JobMembers]) -> None:
        self.views, self.capacity = views, views[0].capacity

    @property
    def blocks(self) -> int:
        return max(view.blocks for view in self.views)

    def _of(self, member: WorkerId) -> JobMembers | None:
        return next((view for view in self.views if view.file(member, "lock").exists()), None)

    def generations(self) -> list[int]:
        return [max(counts) for counts in zip(*(view.generations() for view in self.views), strict=True)]

    def open(self, member: WorkerId) -> Any:
        view = self._of(member)
        return view.open(member) if view else [0] * 10_000

    def dead(self, member: WorkerId) -> bool:
        view = self._of(member)
        return view is None or view.dead(member)

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        return self._of(one) is self._of(other)


class Hosts(Cluster):
    """A `Cluster` whose workers run on several emulated hosts.

    Args:
        hosts: number of hosts.
        where: host of each rank; by default `rank % hosts`.
        net: the hosts' network namespaces, or None to use this machine's network.
    """

    kind = "hosts"
    actors: Sequence[type[Abroad]] = (Abroad,)
    transports = "tcp"

    def __init__(
        self, founders: int, hosts: int = 2, where: Sequence[int] = (), net: Network | None = None, **options: Any
    ) -> None:
        super().__init__(founders, **options)
        self.net = net
        self.where = list(where) or [rank % hosts for rank in range(self.capacity)]
        self.rooms, self.directories = [], []
        before = os.environ.get("GOSGD_SHM_DIR")
        for _ in range(hosts):
            self.rooms.append(tempfile.mkdtemp(prefix="host-", dir=root() if before is None else before))
            os.environ["GOSGD_SHM_DIR"] = self.rooms[-1]
            self.directories.append(ShmDirectory.create(self.capacity, founders))
            if before is None:
                del os.environ["GOSGD_SHM_DIR"]
            else:
                os.environ["GOSGD_SHM_DIR"] = before
        self.view = Union([JobMembers(directory) for directory in self.directories])
        self.lives = [0] * self.capacity
        self.addresses: list[WorkerAddress] = []

    def _run(self, rank: int, *arguments: Any) -> Handle:
        host = self.where[rank]
        place = (str(self.directories[host].path), self.lives[rank], self.net.names[host] if self.net else "")
        self.lives[rank] += 1
        variables = {"GOSGD_SHM_DIR": self.rooms[host], "UCX_TLS": self.transports}
        variables |= {"UCX_NET_DEVICES": "eth0"} if self.net else {}
        return in_new_process(self.actors[rank % len(self.actors)], place, rank, *arguments, **variables)

    def _add_member(self, members: Sequence[Handle]) -> None:
        news = [member.ask("address") for member in members]
        self.addresses += news
        for member in self.members.values():
            for address in self.addresses if member in members else news:
                member.ask("add_member", address)

    def found(self, patience: int = 50) -> list[Handle]:
        from gosgd.gossip.communication.queue.mass import initial_masses

        for rank, mass in enumerate(initial_masses(self.founders)):
            self.members[rank] = self._start(rank, mass, False, patience)
        founders = list(self.members.values())
        for founder in founders:
            founder.answer()
        self._add_member(founders)
        self.acquaint()
        for founder in founders:
            founder.ask("reserve")
        for founder in founders:
            until(lambda founder=founder: founder.ask("readable"))
        return founders

    def acquaint(self) -> None:
        """Wait until all live workers can reach each other."""
        for rank, member in self.members.items():
            others = sorted(self.members.keys() - {rank})

            def acquainted(member: Handle = member, others: Sequence[int] = others) -> bool:
                newest = {one.rank: one.generation for one in member.ask("discover")}
                right = all(newest.get(rank) == self.lives[rank] - 1 for rank in others)
                return right and set(others) <= set(member.ask("reached"))

            until(acquainted)

    def join(self, rank: int) -> Handle:
        member = super().join(rank)
        self._add_member([member])
        self.acquaint()
        return member

    def slots_of(self, member: WorkerId) -> int:
        kinds = {"slot", "ipc"}
        files = [path for one in self.directories for path in one.path.glob(f"{member.rank}-{member.generation}.*")]
        return len({path.suffix.partition("-")[2] for path in files if path.suffix[1:].partition("-")[0] in kinds})

    def rest(self) -> None:
        """Let all workers process messages until none is in flight."""

        def at_rest() -> bool:
            for member in self.members.values():
                for name in ("discover", "poll", "remove_dead"):
                    member.ask(name)
            return self.ledger(100_000).in_flight == 0

        until(at_rest)

    def end(self) -> None:
        super().end()
        for directory in self.directories:
            directory.remove()
        for place in self.rooms:
            shutil.rmtree(place, ignore_errors=True)


class HostsWithDevices(Hosts):
    """A multi-host job whose message buffers are in emulated GPU memory, which other hosts read directly."""

    kind = "devices"
    actors = (AbroadOnDevice,)


class MixedHosts(Hosts):
    """A multi-host job that mixes workers with remotely readable device memory, unreadable memory and no device."""

    kind = "mixed"
    actors = (AbroadOnDevice, Abroad, AbroadThroughHost)


class HostsWithGpu(Hosts):
    """A multi-host job on one shared GPU, whose memory is registered with NIXL so that other hosts can read it."""

    kind = "gpu"
    actors: Sequence[type[Abroad]] = (AbroadOnGpu,)
    transports = "tcp,cuda"


class HostsWithGpuThroughHost(HostsWithGpu):
    """A multi-host job on one shared GPU, whose messages pass through host memory."""

    kind = "gpu_through_host"
    actors = (AbroadOnGpuThroughHost,)
    transports = "tcp"
