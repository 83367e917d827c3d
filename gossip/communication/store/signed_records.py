"""Signed records in torch.distributed's store, which does not authenticate its clients.

Records determine which directory a worker maps and which addresses it connects to, so each record carries an HMAC
derived from the user's secret. See docs/reference/security.md.
"""

import hashlib
import hmac
import json
import logging
import os
import secrets
import stat
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

from torch.distributed import DistNetworkError, DistStoreError, Store

from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

SECRET_ENV = "GOSGD_SECRET"
"""Environment variable with the secret that the workers of a job share."""

_MIN_SECRET_LENGTH = 16
_RECORD_FORMAT_TAG = b"gosgd record 1"
_POLL_S = 0.05
_INVALID_RECORD_GRACE_S = 5.0
"""How long to keep waiting for a valid record after reading a record with a bad signature."""

_log = logging.getLogger("gosgd")


def sign(key: bytes, name: str, value: Any) -> bytes:
    """Return a signed record: HMAC-SHA256(key, format, name, value), followed by the value as canonical JSON."""
    payload = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()
    return _digest(key, name, payload) + b"\n" + payload


def verify(key: bytes, name: str, record: bytes) -> Any:
    """Return a record's value, or raise `ValueError` if its signature does not match this key and name."""
    digest, _, payload = record.partition(b"\n")
    if not hmac.compare_digest(digest, _digest(key, name, payload)):
        raise ValueError("got a record with a wrong signature, expected one signed with this job's secret")
    return json.loads(payload)


def _digest(key: bytes, name: str, payload: bytes) -> bytes:
    parts = [_RECORD_FORMAT_TAG, name.encode(), payload]
    # Length prefixes prevent an attacker from shifting bytes between the name and the value.
    message = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
    return hmac.new(key, message, hashlib.sha256).hexdigest().encode()


class Records:
    """Reads and writes a job's signed records in an untrusted store, which any client can write to.

    A record that was not signed with `key` (see `job_key`) is treated as missing.
    """

    def __init__(self, store: Store, key: bytes, prefix: str = "") -> None:
        self._store = store
        self._key = key
        self._prefix = prefix

    def _seal(self, path: str, value: Any) -> str:
        """Sign a JSON-serializable value. The signature is valid only for the store key `path`."""
        return sign(self._key, path, value).decode()

    def _unseal(self, path: str, record: bytes) -> Any:
        """Return a record's value. Raises `ValueError` if it was tampered with or signed for another key or path."""
        return verify(self._key, path, record)

    def _unseal_or_none(self, path: str, record: bytes) -> Any:
        try:
            return self._unseal(path, record)
        except ValueError:
            return None

    def exists(self, name: str) -> bool:
        """Return whether a record exists, without checking its signature."""
        return bool(self._read_raw(self._store_key(name)))

    def read(self, name: str) -> Any:
        """Return a record's value without blocking, or None if the record is missing or invalid."""
        path = self._store_key(name)
        return self._unseal_or_none(path, self._read_raw(path))

    def put(self, name: str, value: Any) -> None:
        path = self._store_key(name)
        self._store.set(path, self._seal(path, value))

    def delete(self, name: str) -> None:
        self._store.delete_key(self._store_key(name))

    def update(self, name: str, change: Callable[[Any], Any]) -> Any:
        """Atomically replace a value with `change(value)`, and return the new value.

        `change` receives None for a missing record, and is called again if another host writes concurrently.
        """
        path = self._store_key(name)
        while True:
            record = self._read_raw(path)
            old_value = self._unseal_or_none(path, record)
            new_value = change(old_value)
            if new_value == old_value:
                return new_value
            signed_record = self._seal(path, new_value)
            if old_value is None and record:  # overwrite an invalid record, as `compare_set` rejects non-UTF-8 bytes
                self._store.set(path, signed_record)
                return new_value
            if self._store.compare_set(path, record.decode(), signed_record) == signed_record.encode():
                return new_value

    def _store_key(self, name: str) -> str:
        return f"{self._prefix}/{name}" if self._prefix else name

    def _read_raw(self, path: str) -> bytes:
        # `get` would block on a missing key. `compare_set` returns the current value, or creates an empty value.
        return self._store.compare_set(path, "", "")

    def get(self, name: str, timeout_s: float) -> Any:
        """Wait for a record and return its value. A record with a bad signature is logged once and ignored.

        Raises:
            TimeoutError: no valid record arrived in time.
        """
        name = self._store_key(name)
        start_time = time.monotonic()
        deadline = start_time + timeout_s
        invalid_record: bytes | None = None
        reason = "none was written"
        while (remaining_s := deadline - time.monotonic()) > 0:
            try:
                self._store.wait([name], timedelta(seconds=remaining_s))
                record = self._store.get(name)
                return self._unseal(name, record)
            except DistNetworkError:
                reason = "the connection to the store is lost"
                break
            except DistStoreError:
                break
            except ValueError as error:
                reason = "the records found have a wrong signature"
                if record != invalid_record:
                    _log.warning("rendezvous store: record %r is ignored: %s", name, error)
                    grace_s = (
                        _INVALID_RECORD_GRACE_S if record else 0.0
                    )  # an empty record means that its writer has timed out
                    deadline = min(start_time + timeout_s, time.monotonic() + grace_s)
                invalid_record = record
                time.sleep(_POLL_S)
        raise TimeoutError(
            f"rendezvous failed: got no record {name!r} of this job in {time.monotonic() - start_time:.0f} s, {reason};"
            f" expected all workers to have the same MASTER_ADDR, MASTER_PORT and {SECRET_ENV} (or, if {SECRET_ENV} is"
            f" not set, the same file {secret_file()})"
        )


def job_key(environment: Mapping[str, str] = os.environ) -> bytes:
    """Derive the job's signing key from the environment: HMAC-SHA256(secret, run id, store address).

    Raises:
        UserError: the secret is unusable.
    """
    env_names = ("TORCHELASTIC_RUN_ID", "MASTER_ADDR", "MASTER_PORT")
    job_identity = json.dumps([environment.get(name, "") for name in env_names])
    return hmac.new(_read_secret(environment), job_identity.encode(), hashlib.sha256).digest()


def secret_file() -> Path:
    """File with this user's secret: gosgd/secret under $XDG_STATE_HOME, or ~/.local/state."""
    try:
        home = Path.home()
    except RuntimeError:  # HOME is unset and the user has no passwd entry
        home = Path(f"/home/{os.getuid()}")
    return Path(os.environ.get("XDG_STATE_HOME") or home / ".local" / "state") / "gosgd" / "secret"


def _read_secret(environment: Mapping[str, str]) -> bytes:
    secret = environment.get(SECRET_ENV)
    if secret is None:
        return _load_or_create_secret(secret_file())
    if len(secret) < _MIN_SECRET_LENGTH:
        raise UserError(
            f"got {SECRET_ENV} with {len(secret)} characters, expected at least {_MIN_SECRET_LENGTH};"
            " one can be made with openssl rand -hex 32"
        )
    return secret.encode()


def _load_or_create_secret(path: Path) -> bytes:
    """Read the user's secret file, creating it on first use."""
    try:
        if not path.exists():
            for folder in path.parents[::-1]:
                if not folder.exists():
                    folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(path, lambda temp_path: temp_path.write_text(secrets.token_hex(32)), replace=False)
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
            file_stat, secret = os.fstat(file.fileno()), file.read(1 << 12).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(
            f"the secret file {path} cannot be created or read ({error}); set {SECRET_ENV} instead"
        ) from None
    is_private = stat.S_ISREG(file_stat.st_mode) and file_stat.st_uid == os.getuid() and not file_stat.st_mode & 0o077
    if not is_private or len(secret) < _MIN_SECRET_LENGTH:
        raise UserError(
            f"the secret file {path} is readable by others or invalid, expected a file that you own with mode 0600 and"
            f" {_MIN_SECRET_LENGTH} characters or more; delete it, so that a new one is created, or set {SECRET_ENV}"
        )
    return secret.encode()
