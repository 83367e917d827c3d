"""Signs the pickles of a script's object collectives, because gloo and NCCL do not authenticate the sender."""

import hmac
from collections.abc import Callable

from gosgd.gossip.communication.store.signed_records import sign
from gosgd.utils.errors import UserError

_SIGNATURE_BYTES = 32


class ObjectSigner:
    """Appends a signature to a pickle, where `pickle.loads` ignores it, and checks it before unpickling.

    Args:
        key: the secret that the processes of the job share.
        is_recorded: returns whether the latest collective took its result from a journal, and not from the network. A
            journal may come from the checkpoint of an earlier job, which had another key.
    """

    def __init__(self, key: bytes, is_recorded: Callable[[], bool]) -> None:
        self._key = sign(key, "objects", None)
        self._is_recorded = is_recorded

    def signature(self, pickled: bytes | memoryview) -> bytes:
        return hmac.digest(self._key, pickled, "sha256")

    def check(self, signed: memoryview) -> None:
        """Raise `UserError` unless a process of this job has produced the result of the latest collective."""
        pickled, signature = signed[:-_SIGNATURE_BYTES], signed[-_SIGNATURE_BYTES:]
        if not (self._is_recorded() or hmac.compare_digest(signature, self.signature(pickled))):
            raise UserError(
                "got an object without this job's signature in a torch.distributed call, and did not unpickle it;"
                " check that all ranks call the same function, and that no one else can reach the job's network"
            )
