"""A job that hosts join and leave while it runs: `--listen HOST:PORT` and `--join HOST:PORT`."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Sequence
from functools import partial

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import interface
from gosgd.gossip.communication.store.signed_records import SECRET, secret_file
from gosgd.gossip.communication.transports.remote.nixl import check_installed
from gosgd.gossip.methods import METHODS
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.jobs.join_handshake import JobDescription, earlier_part, own_versions
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_membership import HostMembership, RanksLostError
from gosgd.launch.rendezvous.host_table import HostTable
from gosgd.launch.rendezvous.job_address import JobAddress, NoJobError, key_for
from gosgd.launch.rendezvous.relay import Relay
from gosgd.launch.rendezvous.tcp_store import AddressTakenError, StoreClient, StoreLostError, serve
from gosgd.launch.supervisor.exit_message import describe_ranks
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import Placement
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.utils.errors import UserError

_REFILL_S = 3.0
"""Time in which the hosts of a running job notice that its store is back, and fill it."""


def listen(address: Address, program: JobDefinition, fork_server: ForkServer) -> int:
    """Run a job that other hosts can join, and return the exit code. If the job is running already, join it.

    This process serves the address, unless another one does.

    Raises:
        UserError: the address cannot be used, or another job runs there.
    """
    place = _open(address)
    with contextlib.ExitStack() as serving:
        taken = None
        try:
            serving.enter_context(serve(address))
        except AddressTakenError as error:
            taken = error
        try:
            running = place.find_job(_REFILL_S)
        except NoJobError:
            running = None
        except StoreLostError as error:
            if taken is None:
                raise _unreachable(address, error) from None
            raise UserError(f"--listen: {taken}. No `gosgd serve` answers there either ({error})") from None
        if running is not None:
            return _take_part(place, running, program, fork_server)
        plan = program.plan_new()
        if finished := plan.describe_if_finished():
            print(finished)
            return DONE
        plan.check_that_workers_can_join("--listen")
        if not plan.method_traits.survives_any_loss:
            raise UserError(
                f"--listen: got a job with the method {plan.method_traits.method}, which needs a fixed set of hosts;"
                f" to let hosts join and leave, use {METHODS.listed(lambda kind: kind.survives_any_loss)}"
            )
        try:
            return program.supervise(plan, fork_server, ElasticMembership(plan, place, _record(plan, program.command)))
        except RanksLostError as error:
            print_message(f"{error}; rejoining")
        return _take_part(place, _find_job(place), program, fork_server)


def join(address: Address, program: JobDefinition, fork_server: ForkServer) -> int:
    """Add this host to the job at an address, and return the exit code.

    Raises:
        UserError: there is no job that this host can join.
    """
    place = _open(address)
    return _take_part(place, _find_job(place), program, fork_server)


def _open(address: Address) -> JobAddress:
    check_installed()
    return JobAddress(StoreClient(address))


def _find_job(place: JobAddress) -> JobDescription:
    try:
        return place.find_job(_REFILL_S)
    except StoreLostError as error:
        raise _unreachable(place.client.address, error) from None


def _unreachable(address: Address, error: StoreLostError) -> UserError:
    return UserError(
        f"got {address}, where no job can be reached ({error}); expected the address of --listen or `gosgd serve`"
    )


def _record(plan: JobPlan, command: str) -> JobDescription:
    return JobDescription(
        id=secrets.token_hex(8),
        run=earlier_part(plan.directory).get("run") or secrets.token_hex(8),
        versions=own_versions(),
        command=command,
        description=plan.description,
        capacity=plan.limits.max_workers,
        workers=plan.workers,
        steps=plan.steps,
        samples=plan.samples,
        parameters=plan.parameters,
        files=plan.local_files(),
        encoding=plan.encoding,
    )


def _take_part(place: JobAddress, job: JobDescription, program: JobDefinition, fork_server: ForkServer) -> int:
    """Run workers in a running job. If their ranks are given away while this host is cut off, run others."""
    while True:
        if job.command != program.command:
            address = place.client.address
            raise UserError(
                f"the job at {address} was started with `gosgd {job.command}`; join it with gosgd {job.command} --join"
            )
        plan, workers = program.plan_to_join(job)
        plan.local_files().warn_of_differences(job.files)
        try:
            return program.supervise(plan, fork_server, ElasticMembership(plan, place, job, workers))
        except RanksLostError as error:
            print_message(f"{error}; rejoining")
        job = _find_job(place)


class ElasticMembership(HostMembership):
    """The workers of one host in a job that hosts join and leave. The host has a run directory of its own.

    Args:
        place: the address of the job.
        joining: number of workers with which this host joins. With 0 it begins the job, with its founders.
    """

    def __init__(self, plan: JobSpec, place: JobAddress, job: JobDescription, joining: int = 0) -> None:
        self._own_relay = Relay(place.client, partial(place.records_of, job), plan.known_steps)
        super().__init__(plan, self._own_relay)
        self._place = place
        self._record = job
        self._joining = joining

    def enter(self) -> ShmDirectory:
        """Create the run directory and the job directory of this host, and get ranks for its workers.

        Raises:
            UserError: the run directory cannot be used, the job is full, or its address is lost.
        """
        plan, record, relay = self._plan, self._record, self._own_relay
        address = self._place.client.address
        network = _interface(address)
        earlier_host = earlier_part(plan.directory).get("host")
        plan.prepare_directory()  # its lock proves that the earlier host with this directory has ended
        try:
            self._job = ShmDirectory.create(record.capacity, record.workers)
            if not self._joining:
                self._place.announce(record)
            self.ranks = relay.claim(lambda host_table: self._choose_ranks(host_table, earlier_host))
        except (UserError, StoreLostError) as error:
            plan.directory.discard()
            raise _unreachable(address, error) if isinstance(error, StoreLostError) else error from None
        plan.directory.add_to_environment(hosts={"address": str(address), "run": record.run, "host": relay.host})
        plan.directory.write_job_file(self._job)
        if self._joining:
            relay.news.append(f"joining the job at {address} with {describe_ranks(self.ranks)}")
        else:
            source = f"the same {SECRET}" if SECRET in os.environ else f"a copy of {secret_file()}"
            relay.news.append(f"other hosts need {source}, and join with: gosgd {record.command} --join {address}")
        self._connect(self._job, key_for(f"workers of job {record.id}"), elastic=True, interface=network)
        return self._job

    def _choose_ranks(self, host_table: HostTable, earlier_host: str | None) -> Sequence[int]:
        """Return the ranks of the founders, or the lowest free ones. A host that returns prefers its earlier ranks."""
        if not self._joining:
            return range(self._record.workers)
        if host_table.finished:
            raise UserError(f"cannot join {self._place.client.address}: the job has just ended")
        earlier = []
        if earlier_host is not None:
            earlier = host_table.ranks_of(earlier_host)
            host_table.remove(earlier_host)
        capacity = self._record.capacity
        free = sorted(host_table.free_ranks(capacity), key=lambda rank: rank not in earlier)
        if len(free) < self._joining:
            raise UserError(
                f"got --workers {self._joining}, expected at most {len(free)}: the job allows {capacity} workers"
                f" ({self._plan.setting('max_workers')}) and already has {capacity - len(free)}"
            )
        return free[: self._joining]

    def placement(self, rank: int) -> Placement:
        """Return the local rank, which counts the workers of this host from 0."""
        return Placement({"LOCAL_RANK": str(self.ranks.index(rank)), "LOCAL_WORLD_SIZE": str(len(self.ranks))})


def _interface(address: Address) -> str | None:
    """Return the network interface that leads to the address of a job. Only this one carries weights."""
    found = interface(address.host)
    if found is None and "UCX_NET_DEVICES" not in os.environ:
        raise UserError(
            f"cannot find the network interface that leads to {address}; set the environment variable UCX_NET_DEVICES"
            " to its name, as in UCX_NET_DEVICES=eth0"
        )
    return found
