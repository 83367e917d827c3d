"""torchrun's c10d rendezvous with a signed state.

torchrun unpickles that state, and any client of its store can replace it. The static rendezvous has no such state, but
cannot restart the workers of all nodes together.
"""

from base64 import b64decode, b64encode
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters, RendezvousStateError
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import create_backend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend, create_handler

from gosgd.gossip.communication.store.signed_records import SECRET_ENV, job_key, sign, verify


class SignedBackend(RendezvousBackend):
    """Passes on only the states that a node with the job's secret has written."""

    def __init__(self, backend: RendezvousBackend, parameters: RendezvousParameters) -> None:
        self._backend, self._parameters = backend, parameters
        self._key, self._record_name = job_key(), f"rendezvous/{parameters.run_id}"

    @property
    def name(self) -> str:
        return str(self._parameters.backend)

    def get_state(self) -> tuple[bytes, Any] | None:
        found = self._backend.get_state()
        return None if found is None else (self._verify(found[0]), found[1])

    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, Any, bool] | None:
        found = self._backend.set_state(sign(self._key, self._record_name, b64encode(state).decode()), token)
        return None if found is None else (self._verify(found[0]), found[1], found[2])

    def _verify(self, record: bytes) -> bytes:
        try:
            return b64decode(verify(self._key, self._record_name, record))
        except ValueError:
            raise RendezvousStateError(
                f"got a rendezvous state with a wrong signature, expected the same {SECRET_ENV} on all nodes"
            ) from None


def create_signed_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    backend, store = create_backend(parameters)
    return create_handler(store, SignedBackend(backend, parameters), parameters)
