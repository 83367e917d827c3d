"""Records of supervisors in torch's store, which lets every client read and write.

A record is signed, or encrypted and authenticated. One that has not been sealed with the key counts as missing.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Callable
from typing import Any, Protocol

from torch._C._distributed_c10d import Store

from gosgd.configs.errors import UserError
from gosgd.gossip.membership.signed_records import sign, verify

_NONCE_BYTES = 12


class Seal(Protocol):
    """Protects the records of a job with its key."""

    def seal(self, name: str, value: Any) -> str:
        """Return the record for a value that JSON can hold. It is valid only under this name."""

    def open(self, name: str, record: bytes) -> Any:
        """Return the value of a record, or None if it has not been sealed with this key and for this name."""


class Signature:
    """Signs records, for jobs under torchrun, whose other records are signed too."""

    def __init__(self, key: bytes) -> None:
        self._key = key

    def seal(self, name: str, value: Any) -> str:
        """Return the signed value."""
        return sign(self._key, name, value).decode()

    def open(self, name: str, record: bytes) -> Any:
        """Return the value, or None if the signature is wrong."""
        try:
            return verify(self._key, name, record)
        except ValueError:
            return None


class Encryption:
    """Encrypts and authenticates records with AES-256-GCM from the package cryptography.

    Raises:
        UserError: the package is not installed.
    """

    def __init__(self, key: bytes) -> None:
        try:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError:
            raise UserError(
                "got a host without the package cryptography, expected it for --listen and --join HOST:PORT;"
                " pip install '.[cluster]' in a clone of gosgd"
            ) from None
        self._cipher = AESGCM(key)
        self._invalid = InvalidTag

    def seal(self, name: str, value: Any) -> str:
        """Return a random nonce and the encrypted value."""
        nonce = os.urandom(_NONCE_BYTES)
        encrypted = self._cipher.encrypt(nonce, json.dumps(value).encode(), name.encode())
        return base64.b64encode(nonce + encrypted).decode()

    def open(self, name: str, record: bytes) -> Any:
        """Return the value, or None if the record has another key or name, or has been changed."""
        try:
            raw = base64.b64decode(record)
            return json.loads(self._cipher.decrypt(raw[:_NONCE_BYTES], raw[_NONCE_BYTES:], name.encode()))
        except (ValueError, self._invalid):
            return None


class SealedRecords:
    """The records of one job in a store. No operation waits for a record.

    Args:
        prefix: of the names of the job's records.
    """

    def __init__(self, store: Store, seal: Seal, prefix: str) -> None:
        self._store = store
        self._seal = seal
        self._prefix = prefix

    def exists(self, name: str) -> bool:
        """Return whether there is a record, sealed with whichever key."""
        return bool(self._read(self._key(name)))

    def get(self, name: str) -> Any:
        """Return the value of a record, or None if it is missing or invalid."""
        key = self._key(name)
        return self._seal.open(key, self._read(key))

    def put(self, name: str, value: Any) -> None:
        """Write a record."""
        key = self._key(name)
        self._store.set(key, self._seal.seal(key, value))

    def delete(self, name: str) -> None:
        """Remove a record."""
        self._store.delete_key(self._key(name))

    def update(self, name: str, change: Callable[[Any], Any]) -> Any:
        """Replace a value atomically by the result of `change`, and return that.

        Args:
            change: gets the present value or None. It is called again if another host has written in between.
        """
        key = self._key(name)
        while True:
            record = self._read(key)
            before = self._seal.open(key, record)
            after = change(before)
            if after == before:
                return after
            sealed = self._seal.seal(key, after)
            if before is None and record:  # an invalid record need not be text, which `compare_set` expects
                self._store.set(key, sealed)
                return after
            if self._store.compare_set(key, record.decode(), sealed) == sealed.encode():
                return after

    def _key(self, name: str) -> str:
        return f"{self._prefix}/{name}"

    def _read(self, key: str) -> bytes:
        # `get` would wait for a missing key. This returns the present value, and creates an empty one if it is missing.
        return self._store.compare_set(key, "", "")
