"""Job discovery at a rendezvous address: publishes the job description and verifies that the job is alive.

The records are encrypted, because they contain the job's configuration.
"""

import base64
import importlib.util
import json
import os
import secrets
import time
from typing import Any

from torch.distributed import Store

from gosgd.gossip.communication.store.signed_records import SECRET_ENV, Records, job_key, secret_file
from gosgd.launch.jobs.join_handshake import JobDescription, check_versions
from gosgd.launch.rendezvous.host_status import HostStatus
from gosgd.launch.rendezvous.host_table import HostTable
from gosgd.launch.rendezvous.relay import CHALLENGES_KEY, HOST_TABLE_KEY, host_status_key
from gosgd.launch.rendezvous.tcp_store import StoreClient, StoreLostError
from gosgd.utils.errors import UserError

_KEY_PREFIX = "gosgd-job"
_JOB_KEY = "job"
_CHALLENGE_TIMEOUT_S = 10.0  # time for a job's hosts to prove that they are alive by echoing a nonce
_MAX_CHALLENGES = 32
_POLL_INTERVAL_S = 0.05
_NONCE_BYTES = 12


def check_cryptography_installed() -> None:
    if importlib.util.find_spec("cryptography") is None:
        raise UserError(
            "--listen and --join HOST:PORT need the package cryptography; run pip install '.[cluster]' in a clone of"
            " gosgd"
        )


class EncryptedRecords(Records):
    """Stores JSON values in a `Store`, encrypted and authenticated with AES-256-GCM under a random nonce per write."""

    def __init__(self, store: Store, key: bytes, prefix: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        super().__init__(store, key, prefix)
        self._cipher = AESGCM(key)

    def _seal(self, path: str, value: Any) -> str:
        nonce = os.urandom(_NONCE_BYTES)
        ciphertext = self._cipher.encrypt(nonce, json.dumps(value).encode(), path.encode())
        return base64.b64encode(nonce + ciphertext).decode()

    def _unseal(self, path: str, record: bytes) -> Any:
        from cryptography.exceptions import InvalidTag

        payload = base64.b64decode(record)
        try:
            return json.loads(self._cipher.decrypt(payload[:_NONCE_BYTES], payload[_NONCE_BYTES:], path.encode()))
        except InvalidTag:
            raise ValueError(
                "the record in the rendezvous store cannot be decrypted: it was written with a different secret or"
                " under a different name, or it was modified"
            ) from None


class NoJobError(UserError):
    """No joinable job is running at the address."""


def derive_key(purpose: str, secret: str | None = None) -> bytes:
    """Derive a cryptographic key for `purpose` from `secret` (default: the secret in the environment or secret file).

    The key is independent of the rendezvous address, because hosts may refer to that address by different names.
    """
    secret_env = {} if secret is None else {SECRET_ENV: secret}
    return job_key({**os.environ, **secret_env, "TORCHELASTIC_RUN_ID": purpose, "MASTER_ADDR": "", "MASTER_PORT": ""})


class JobRendezvous:
    """Publishes or looks up the job at a rendezvous address. All entries in the store are encrypted.

    Args:
        secret: the secret shared by the job's hosts; read from the environment or the secret file by default.

    Raises:
        UserError: the secret is unusable, or the `cryptography` package is missing.
    """

    def __init__(self, client: StoreClient, secret: str | None = None) -> None:
        self.client = client
        self._key = derive_key("records at the address of a job", secret)
        check_cryptography_installed()

    def announce(self, job: JobDescription) -> None:
        """Publish `job` as the current job at this address. Raise `StoreLostError` if the store is unreachable."""
        self.client.use(lambda store: self._records(store).put(_JOB_KEY, job.model_dump(mode="json")))

    def open_job_records(self, job: JobDescription, store: Store) -> Records:
        """Return a view of the job's keys in the store, republishing the job description if the store restarted empty.

        Raises:
            StoreLostError: the store now serves a different job.
        """
        records = self._records(store)
        job_json = records.read(_JOB_KEY)
        if job_json is None:
            records.put(_JOB_KEY, job.model_dump(mode="json"))
        elif job_json["id"] != job.id:
            raise StoreLostError("it serves another job")
        return self._records(store, job)

    def find_job(self, patience_s: float) -> JobDescription:
        """Return the description of the job at this address, after checking that one of its hosts is still alive.

        Args:
            patience_s: how long to wait if the store is empty, since it may have just restarted under a running job.

        Raises:
            NoJobError: no job was started here, or the job has ended.
            UserError: the job uses a different secret or package version.
            StoreLostError: the store is unreachable.
        """
        deadline = time.monotonic() + patience_s
        while (job := self.client.use(self._read_job)) is None:
            if time.monotonic() > deadline:
                raise self._not_started_error()
            time.sleep(_POLL_INTERVAL_S)
        challenge = secrets.token_hex(8)
        deadline = time.monotonic() + _CHALLENGE_TIMEOUT_S
        while not self.client.use(lambda store: self._is_challenge_answered(self._records(store, job), challenge)):
            if time.monotonic() > deadline:
                raise self._job_ended_error(f"has no host that answers within {_CHALLENGE_TIMEOUT_S:.0f} s")
            time.sleep(_POLL_INTERVAL_S)
        return job

    def read_hosts(self) -> tuple[JobDescription, HostTable, dict[str, HostStatus]]:
        """Return the job description, the host table, and each host's latest status by host ID.

        Raises:
            NoJobError: no job was started here.
            UserError: the job uses a different secret or package version.
            StoreLostError: the store is unreachable.
        """

        def read_from_store(store: Store) -> tuple[JobDescription, HostTable, dict[str, HostStatus]]:
            job = self._read_job(store)
            records = self._records(store, job)
            if job is None or (table_json := records.read(HOST_TABLE_KEY)) is None:
                raise self._not_started_error()
            host_table = HostTable.model_validate(table_json)
            statuses = {host: records.read(host_status_key(host)) for host in host_table.hosts}
            return (
                job,
                host_table,
                {host: HostStatus.model_validate(status) for host, status in statuses.items() if status},
            )

        return self.client.use(read_from_store)

    def _records(self, store: Store, job: JobDescription | None = None) -> Records:
        return EncryptedRecords(store, self._key, _KEY_PREFIX if job is None else f"{_KEY_PREFIX}/{job.id}")

    def _read_job(self, store: Store) -> JobDescription | None:
        records = self._records(store)
        if not records.exists(_JOB_KEY):
            return None
        job_json = records.read(_JOB_KEY)
        if job_json is None:
            secret_source = SECRET_ENV if SECRET_ENV in os.environ else f"{secret_file()} (or set {SECRET_ENV})"
            raise UserError(
                f"the job at {self.client.address} has a different secret than this host; put the job's secret in"
                f" {secret_source}"
            )
        check_versions(job_json["versions"], "in the job")  # before parsing: the schema may differ between versions
        return JobDescription.model_validate(job_json)

    def _is_challenge_answered(self, records: Records, challenge: str) -> bool:
        """Post a random nonce and return whether a host has echoed it, which proves that the job is still running."""

        def add_challenge(challenges: list[str] | None) -> list[str]:
            if challenges and challenge in challenges:
                return challenges
            return [*(challenges or []), challenge][-_MAX_CHALLENGES:]

        records.update(CHALLENGES_KEY, add_challenge)
        table_json = records.read(HOST_TABLE_KEY)
        if table_json is None:
            return False
        host_table = HostTable.model_validate(table_json)
        if host_table.finished:
            raise self._job_ended_error("has ended")
        if not host_table.hosts:
            raise self._job_ended_error("has been stopped on all hosts")
        statuses = [status for host in host_table.hosts if (status := records.read(host_status_key(host)))]
        live_statuses = [status for status in statuses if challenge in status["answers"]]
        if any(status["ending"] for status in live_statuses):
            raise UserError(
                f"cannot join the job at {self.client.address}: it has finished all its steps and is ending"
            )
        return bool(live_statuses)

    def _not_started_error(self) -> NoJobError:
        return NoJobError(f"got {self.client.address}, where no job has been started; start one with --listen")

    def _job_ended_error(self, reason: str) -> NoJobError:
        return NoJobError(
            f"got {self.client.address}, whose job {reason}; expected a running job (continue it with --resume)"
        )
