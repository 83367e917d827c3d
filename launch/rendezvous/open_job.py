"""Elastic jobs, which hosts can join and leave during training: `--listen HOST:PORT` and `--join HOST:PORT`."""

import contextlib
import os
import secrets
from collections.abc import Sequence
from functools import partial

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.network import check_private, host_address, public_addresses
from gosgd.gossip.communication.store.signed_records import SECRET_ENV, secret_file
from gosgd.gossip.communication.transports.remote.nixl import check_installed
from gosgd.gossip.methods import METHODS
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.jobs.join_handshake import JobDescription, local_versions, previous_membership
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_membership import HostMembership, RanksLostError
from gosgd.launch.rendezvous.host_table import HostTable
from gosgd.launch.rendezvous.job_address import JobRendezvous, NoJobError, derive_key
from gosgd.launch.rendezvous.relay import StoreRelay
from gosgd.launch.rendezvous.tcp_store import AddressTakenError, StoreClient, StoreLostError, serve
from gosgd.launch.supervisor.exit_message import describe_ranks
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import Placement
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

_STORE_RECOVERY_TIMEOUT_S = 3.0
"""Time allowed for a running job's hosts to notice a restarted store and repopulate it."""


def listen(address: Address, program: JobDefinition, fork_server: ForkServer) -> int:
    """Run a job that other hosts can join, and return the exit code. If the job is running already, join it.

    This process hosts the rendezvous store, unless another process already serves the address.

    Raises:
        UserError: the address cannot be used, or another job runs there.
    """
    rendezvous = _open_rendezvous(address)
    with contextlib.ExitStack() as exit_stack:
        bind_error = None
        try:
            exit_stack.enter_context(serve(address))
        except AddressTakenError as error:
            bind_error = error
        try:
            running_job = rendezvous.find_job(_STORE_RECOVERY_TIMEOUT_S)
        except NoJobError:
            running_job = None
        except StoreLostError as error:
            if bind_error is None:
                raise _unreachable_error(address, error) from None
            raise UserError(f"--listen: {bind_error}. No `gosgd serve` answers there either ({error})") from None
        if running_job is not None:
            return _join_and_supervise(rendezvous, running_job, program, fork_server)
        plan = program.plan_new()
        if finished_message := plan.describe_if_finished():
            print(finished_message)
            return DONE
        plan.check_joinable("--listen")
        if not plan.method_traits.survives_any_loss:
            raise UserError(
                f"--listen: got a job with the method {plan.method_traits.method}, which needs a fixed set of hosts;"
                f" to let hosts join and leave, use {METHODS.listed(lambda traits: traits.survives_any_loss)}"
            )
        try:
            return program.supervise(
                plan, fork_server, ElasticMembership(plan, rendezvous, _make_job_description(plan, program.command))
            )
        except RanksLostError as error:
            print_message(f"{error}; rejoining")
        return _join_and_supervise(rendezvous, _find_job(rendezvous), program, fork_server)


def join(address: Address, program: JobDefinition, fork_server: ForkServer) -> int:
    """Join the job at `address` and return the exit code. Raise `UserError` if there is no joinable job."""
    rendezvous = _open_rendezvous(address)
    return _join_and_supervise(rendezvous, _find_job(rendezvous), program, fork_server)


def _open_rendezvous(address: Address) -> JobRendezvous:
    check_installed()
    return JobRendezvous(StoreClient(address))


def _find_job(rendezvous: JobRendezvous) -> JobDescription:
    try:
        return rendezvous.find_job(_STORE_RECOVERY_TIMEOUT_S)
    except StoreLostError as error:
        raise _unreachable_error(rendezvous.client.address, error) from None


def _unreachable_error(address: Address, error: StoreLostError) -> UserError:
    return UserError(
        f"got {address}, where no job can be reached ({error}); expected the address of --listen or `gosgd serve`"
    )


def _make_job_description(plan: JobPlan, command: str) -> JobDescription:
    return JobDescription(
        id=secrets.token_hex(8),
        run=previous_membership(plan.directory).get("run") or secrets.token_hex(8),
        versions=local_versions(),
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


def _join_and_supervise(
    rendezvous: JobRendezvous, job: JobDescription, definition: JobDefinition, fork_server: ForkServer
) -> int:
    """Run workers in an existing job, and rejoin if their ranks are reassigned during a network partition."""
    while True:
        if job.command != definition.command:
            address = rendezvous.client.address
            raise UserError(
                f"the job at {address} was started with `gosgd {job.command}`; join it with gosgd {job.command} --join"
            )
        plan, workers = definition.plan_to_join(job)
        plan.local_files().warn_of_differences(job.files)
        try:
            return definition.supervise(plan, fork_server, ElasticMembership(plan, rendezvous, job, workers))
        except RanksLostError as error:
            print_message(f"{error}; rejoining")
        job = _find_job(rendezvous)


class ElasticMembership(HostMembership):
    """Registers this host in an elastic job and claims ranks for its workers.

    Args:
        joining_workers: number of workers to add to a running job, or 0 if this host starts the job.

    Raises:
        UserError: this host has no route to the job, or would send weights over a public address.
    """

    def __init__(self, plan: JobPlan, place: JobRendezvous, job: JobDescription, joining_workers: int = 0) -> None:
        self._host_relay = StoreRelay(place.client, partial(place.open_job_records, job), plan.planned_steps)
        super().__init__(plan, self._host_relay)
        self._own_address = host_address(place.client.address.host)
        check_private(public_addresses(self._own_address), Checks(plan.loaded.config.run.allow))
        self._rendezvous = place
        self._job_description = job
        self._joining_workers = joining_workers

    def enter(self) -> ShmDirectory:
        """Create this host's run directory and shared-memory directory, and claim ranks for its workers.

        Raises:
            UserError: the run directory is unusable, the job is full, or the rendezvous store is unreachable.
        """
        plan, job_info, relay = self._plan, self._job_description, self._host_relay
        address = self._rendezvous.client.address
        earlier_host = previous_membership(plan.directory).get("host")
        plan.prepare_directory()  # takes a lock, so an earlier launcher in this directory cannot still be running
        try:
            self._shm_dir = ShmDirectory.create(job_info.capacity, job_info.workers)
            if not self._joining_workers:
                self._rendezvous.announce(job_info)
            self.ranks = relay.claim(lambda host_table: self._choose_ranks(host_table, earlier_host))
        except (UserError, StoreLostError) as error:
            plan.directory.discard()
            raise _unreachable_error(address, error) if isinstance(error, StoreLostError) else error from None
        plan.directory.update_env_file(hosts={"address": str(address), "run": job_info.run, "host": relay.host})
        plan.directory.write_job_file(self._shm_dir)
        if self._joining_workers:
            relay.pending_notices.append(f"joining the job at {address} with {describe_ranks(self.ranks)}")
        else:
            secret_hint = f"the same {SECRET_ENV}" if SECRET_ENV in os.environ else f"a copy of {secret_file()}"
            relay.pending_notices.append(
                f"other hosts need {secret_hint}, and join with: gosgd {job_info.command} --join {address}"
            )
        self._connect(
            self._shm_dir, derive_key(f"workers of job {job_info.id}"), elastic=True, address=self._own_address
        )
        return self._shm_dir

    def _choose_ranks(self, host_table: HostTable, earlier_host: str | None) -> Sequence[int]:
        """Pick this host's ranks: 0..N-1 for a new job, else the lowest free ranks, preferring those it held before."""
        if not self._joining_workers:
            return range(self._job_description.workers)
        if host_table.finished:
            raise UserError(f"cannot join {self._rendezvous.client.address}: the job has just ended")
        previous_ranks = []
        if earlier_host is not None:
            previous_ranks = host_table.host_ranks(earlier_host)
            host_table.remove(earlier_host)
        capacity = self._job_description.capacity
        free_ranks = sorted(host_table.free_ranks(capacity), key=lambda rank: rank not in previous_ranks)
        if len(free_ranks) < self._joining_workers:
            raise UserError(
                f"got --workers {self._joining_workers}, expected at most {len(free_ranks)}: the job allows {capacity}"
                f" workers ({self._plan.setting('max_workers')}) and already has {capacity - len(free_ranks)}"
            )
        return free_ranks[: self._joining_workers]

    def placement(self, rank: int) -> Placement:
        """Return the LOCAL_RANK and LOCAL_WORLD_SIZE environment variables for the worker with this global rank."""
        return Placement({"LOCAL_RANK": str(self.ranks.index(rank)), "LOCAL_WORLD_SIZE": str(len(self.ranks))})
