"""The records at the address of a job: its description for hosts that want to join, and the proof that it runs."""

from __future__ import annotations

import os
import secrets
import time

from torch._C._distributed_c10d import Store

from gosgd.gossip.communication.store.signed_records import SECRET, Records, job_key, secret_file
from gosgd.launch.jobs.join_handshake import JobDescription, check_versions
from gosgd.launch.rendezvous.encrypted_records import EncryptedRecords, check_encryption
from gosgd.launch.rendezvous.host_status import HostStatus
from gosgd.launch.rendezvous.host_table import HostTable
from gosgd.launch.rendezvous.relay import CHALLENGES, ROSTER, status_record
from gosgd.launch.rendezvous.tcp_store import StoreClient, StoreLostError
from gosgd.utils.errors import UserError

_PREFIX = "gosgd-job"
_JOB = "job"
_ANSWER_S = 10.0
"""Time in which a host of a running job answers a challenge."""
_CHALLENGES_KEPT = 32
_POLL_S = 0.05


class NoJobError(UserError):
    """No job that can be joined runs at an address."""


def key_for(purpose: str, secret: str | None = None) -> bytes:
    """Derive a key from a secret, by default the user's.

    The key does not depend on the address, for which hosts may have other names.
    """
    given = {} if secret is None else {SECRET: secret}
    return job_key({**os.environ, **given, "TORCHELASTIC_RUN_ID": purpose, "MASTER_ADDR": "", "MASTER_PORT": ""})


class JobAddress:
    """The records at the address of a job, all of which are encrypted.

    Args:
        secret: of the job, if it is not the user's.

    Raises:
        UserError: the secret is unusable, or a package is missing.
    """

    def __init__(self, client: StoreClient, secret: str | None = None) -> None:
        self.client = client
        self._key = key_for("records at the address of a job", secret)
        check_encryption()

    def announce(self, job: JobDescription) -> None:
        """Make a new job the one at this address.

        Raises:
            StoreLostError: the store does not answer.
        """
        self.client.use(lambda store: self._records(store).put(_JOB, job.model_dump(mode="json")))

    def records_of(self, job: JobDescription, store: Store) -> Records:
        """Return the records of a job that this host is a part of, and announce the job again if the store is new.

        Raises:
            StoreLostError: the store has begun to serve another job.
        """
        records = self._records(store)
        stored = records.read(_JOB)
        if stored is None:
            records.put(_JOB, job.model_dump(mode="json"))
        elif stored["id"] != job.id:
            raise StoreLostError("it serves another job")
        return self._records(store, job)

    def find_job(self, patience_s: float) -> JobDescription:
        """Return the job at this address, after one of its hosts has proven that it is running now.

        Args:
            patience_s: time in which the hosts of a running job may fill a store that is new.

        Raises:
            NoJobError: there is none, or it has ended.
            UserError: it has another secret or another version.
            StoreLostError: the store does not answer.
        """
        deadline = time.monotonic() + patience_s
        while (job := self.client.use(self._read_job)) is None:
            if time.monotonic() > deadline:
                raise self._not_begun()
            time.sleep(_POLL_S)
        challenge = secrets.token_hex(8)
        deadline = time.monotonic() + _ANSWER_S
        while not self.client.use(lambda store: self._is_answered(self._records(store, job), challenge)):
            if time.monotonic() > deadline:
                raise self._ended(f"has no host that answers within {_ANSWER_S:.0f} s")
            time.sleep(_POLL_S)
        return job

    def read_hosts(self) -> tuple[JobDescription, HostTable, dict[str, HostStatus]]:
        """Return the job at this address, its roster, and the last status of each host by its id.

        Raises:
            NoJobError: no job has begun here.
            UserError: it has another secret or another version.
            StoreLostError: the store does not answer.
        """

        def read(store: Store) -> tuple[JobDescription, HostTable, dict[str, HostStatus]]:
            job = self._read_job(store)
            records = self._records(store, job)
            if job is None or (stored := records.read(ROSTER)) is None:
                raise self._not_begun()
            host_table = HostTable.model_validate(stored)
            statuses = {host: records.read(status_record(host)) for host in host_table.hosts}
            return job, host_table, {host: HostStatus.model_validate(one) for host, one in statuses.items() if one}

        return self.client.use(read)

    def _records(self, store: Store, job: JobDescription | None = None) -> Records:
        return EncryptedRecords(store, self._key, _PREFIX if job is None else f"{_PREFIX}/{job.id}")

    def _read_job(self, store: Store) -> JobDescription | None:
        records = self._records(store)
        if not records.exists(_JOB):
            return None
        stored = records.read(_JOB)
        if stored is None:
            source = SECRET if SECRET in os.environ else f"{secret_file()} (or set {SECRET})"
            raise UserError(
                f"the job at {self.client.address} has a different secret than this host; put the job's secret in"
                f" {source}"
            )
        check_versions(stored["versions"], "in the job")  # first, because other versions may have other records
        return JobDescription.model_validate(stored)

    def _is_answered(self, records: Records, challenge: str) -> bool:
        """Return whether a host has repeated a random number. Old records that somebody has copied cannot."""

        def add(challenges: list[str] | None) -> list[str]:
            if challenges and challenge in challenges:
                return challenges
            return [*(challenges or []), challenge][-_CHALLENGES_KEPT:]

        records.update(CHALLENGES, add)
        stored = records.read(ROSTER)
        if stored is None:
            return False
        host_table = HostTable.model_validate(stored)
        if host_table.finished:
            raise self._ended("has ended")
        if not host_table.hosts:
            raise self._ended("has been stopped on all hosts")
        statuses = [status for host in host_table.hosts if (status := records.read(status_record(host)))]
        answering = [status for status in statuses if challenge in status["answers"]]
        if any(status["ending"] for status in answering):
            raise UserError(
                f"cannot join the job at {self.client.address}: it has finished all its steps and is ending"
            )
        return bool(answering)

    def _not_begun(self) -> NoJobError:
        return NoJobError(f"got {self.client.address}, where no job has been started; start one with --listen")

    def _ended(self, what: str) -> NoJobError:
        return NoJobError(
            f"got {self.client.address}, whose job {what}; expected a running job (continue it with --resume)"
        )
