"""Encrypts the records in the rendezvous store, because they contain the job's configuration."""

from __future__ import annotations

import base64
import importlib.util
import json
import os
from typing import Any

from torch.distributed import Store

from gosgd.gossip.communication.store.signed_records import Records
from gosgd.utils.errors import UserError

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
