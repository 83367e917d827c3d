"""Signed records in torch.distributed's store, which does not authenticate its clients.

The records decide which directory a worker maps and which addresses it connects to. Therefore each one carries an HMAC
with a secret of the job's user. See docs/reference/security.md.
"""

from __future__ import annotations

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

from torch._C._distributed_c10d import Store
from torch.distributed import DistNetworkError, DistStoreError

from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

SECRET = "GOSGD_SECRET"
"""Environment variable with the secret that the workers of a job share."""

_SHORTEST = 16
_FORMAT = b"gosgd record 1"
_POLL_S = 0.05
_INVALID_S = 5.0
"""Time to wait for a correct record after one with a wrong signature."""

_log = logging.getLogger("gosgd")


def sign(key: bytes, name: str, value: Any) -> bytes:
    """A record: HMAC-SHA256(key, format, name, value), then the value as canonical JSON."""
    payload = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()
    return _digest(key, name, payload) + b"\n" + payload


def verify(key: bytes, name: str, record: bytes) -> Any:
    """The value of a record.

    Raises:
        ValueError: it was not signed with this key and for this name.
    """
    digest, _, payload = record.partition(b"\n")
    if not hmac.compare_digest(digest, _digest(key, name, payload)):
        raise ValueError("got a record with a wrong signature, expected one signed with this job's secret")
    return json.loads(payload)


def _digest(key: bytes, name: str, payload: bytes) -> bytes:
    parts = [_FORMAT, name.encode(), payload]
    # Without lengths the end of a name could be moved to the beginning of the value.
    message = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
    return hmac.new(key, message, hashlib.sha256).hexdigest().encode()


class Records:
    """The signed records of one job in a store. One that has not been sealed with the key counts as missing.

    Args:
        store: not trusted, because any client may write to it.
        key: see `job_key`.
        prefix: of the names of the job's records.
    """

    def __init__(self, store: Store, key: bytes, prefix: str = "") -> None:
        self._store = store
        self._key = key
        self._prefix = prefix

    def _seal(self, path: str, value: Any) -> str:
        """Return the record for a value that JSON can hold. It is valid only under this path."""
        return sign(self._key, path, value).decode()

    def _unseal(self, path: str, record: bytes) -> Any:
        """Return the value of a record, or raise a `ValueError` if it has another key or path, or has been changed."""
        return verify(self._key, path, record)

    def _open(self, path: str, record: bytes) -> Any:
        try:
            return self._unseal(path, record)
        except ValueError:
            return None

    def exists(self, name: str) -> bool:
        """Return whether there is a record, sealed with whichever key."""
        return bool(self._raw(self._path(name)))

    def read(self, name: str) -> Any:
        """Return the value of a record, or None if it is missing or invalid. This does not wait."""
        path = self._path(name)
        return self._open(path, self._raw(path))

    def put(self, name: str, value: Any) -> None:
        """Write a record."""
        path = self._path(name)
        self._store.set(path, self._seal(path, value))

    def delete(self, name: str) -> None:
        """Remove a record."""
        self._store.delete_key(self._path(name))

    def update(self, name: str, change: Callable[[Any], Any]) -> Any:
        """Replace a value atomically by the result of `change`, and return that.

        Args:
            change: gets the present value or None. It is called again if another host has written in between.
        """
        path = self._path(name)
        while True:
            record = self._raw(path)
            before = self._open(path, record)
            after = change(before)
            if after == before:
                return after
            sealed = self._seal(path, after)
            if before is None and record:  # an invalid record need not be text, which `compare_set` expects
                self._store.set(path, sealed)
                return after
            if self._store.compare_set(path, record.decode(), sealed) == sealed.encode():
                return after

    def _path(self, name: str) -> str:
        return f"{self._prefix}/{name}" if self._prefix else name

    def _raw(self, path: str) -> bytes:
        # `get` would wait for a missing key. This returns the present value, and creates an empty one if it is missing.
        return self._store.compare_set(path, "", "")

    def get(self, name: str, timeout_s: float) -> Any:
        """Wait for a record; one with a wrong signature is logged once and ignored.

        Raises:
            TimeoutError: no worker of this job has written it.
        """
        name = self._path(name)
        start_time = time.monotonic()
        deadline = start_time + timeout_s
        invalid: bytes | None = None
        reason = "none was written"
        while (left := deadline - time.monotonic()) > 0:
            try:
                self._store.wait([name], timedelta(seconds=left))
                record = self._store.get(name)
                return self._unseal(name, record)
            except DistNetworkError:
                reason = "the connection to the store is lost"
                break
            except DistStoreError:
                break
            except ValueError as error:
                reason = "the records found have a wrong signature"
                if record != invalid:
                    _log.warning("rendezvous store: record %r is ignored: %s", name, error)
                    patience = _INVALID_S if record else 0.0  # an empty one is of a worker that has given up
                    deadline = min(start_time + timeout_s, time.monotonic() + patience)
                invalid = record
                time.sleep(_POLL_S)
        raise TimeoutError(
            f"rendezvous failed: got no record {name!r} of this job in {time.monotonic() - start_time:.0f} s, {reason};"
            f" expected all workers to have the same MASTER_ADDR, MASTER_PORT and {SECRET} (or, if {SECRET} is not set,"
            f" the same file {secret_file()})"
        )


def job_key(environment: Mapping[str, str] = os.environ) -> bytes:
    """The key of the job that the environment describes: HMAC-SHA256(secret, run id, address of the store).

    Raises:
        UserError: the secret is unusable.
    """
    names = ("TORCHELASTIC_RUN_ID", "MASTER_ADDR", "MASTER_PORT")
    job = json.dumps([environment.get(name, "") for name in names])
    return hmac.new(_secret(environment), job.encode(), hashlib.sha256).digest()


def secret_file() -> Path:
    """File with this user's secret: gosgd/secret under $XDG_STATE_HOME, or ~/.local/state."""
    try:
        home = Path.home()
    except RuntimeError:  # no HOME, and a user without a name
        home = Path(f"/home/{os.getuid()}")
    return Path(os.environ.get("XDG_STATE_HOME") or home / ".local" / "state") / "gosgd" / "secret"


def _secret(environment: Mapping[str, str]) -> bytes:
    given = environment.get(SECRET)
    if given is None:
        return _own_secret(secret_file())
    if len(given) < _SHORTEST:
        raise UserError(
            f"got {SECRET} with {len(given)} characters, expected at least {_SHORTEST};"
            " one can be made with openssl rand -hex 32"
        )
    return given.encode()


def _own_secret(path: Path) -> bytes:
    """Read this user's secret; the first process creates it."""
    try:
        if not path.exists():
            for folder in path.parents[::-1]:
                if not folder.exists():
                    folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(path, lambda draft: draft.write_text(secrets.token_hex(32)), replace=False)
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
            state, secret = os.fstat(file.fileno()), file.read(1 << 12).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"the secret file {path} cannot be created or read ({error}); set {SECRET} instead") from None
    private = stat.S_ISREG(state.st_mode) and state.st_uid == os.getuid() and not state.st_mode & 0o077
    if not private or len(secret) < _SHORTEST:
        raise UserError(
            f"the secret file {path} is readable by others or invalid, expected a file that you own with mode 0600 and"
            f" {_SHORTEST} characters or more; delete it, so that a new one is created, or set {SECRET}"
        )
    return secret.encode()
