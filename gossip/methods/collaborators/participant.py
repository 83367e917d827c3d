"""What the collaborators know of their `Exchange`."""

from collections.abc import Sequence
from typing import Any, Protocol

from torch import Tensor, nn

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.runtime.added_tensor_search import AddedTensorSearch
from gosgd.gossip.runtime.consensus.publishing import Publishing
from gosgd.gossip.runtime.health.weight_guard import WeightGuard
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.listener import Listener
from gosgd.gossip.runtime.tracer import Tracer
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.weights.flat_parameters import FlatParameters


class Participant(Protocol):
    options: Any
    job: Job
    seed: int
    modules: Sequence[nn.Module]
    flat: FlatParameters
    transport: Transport
    me: WorkerId
    status: OwnStatus
    view: JobView
    publishing: Publishing
    tracer: Tracer
    guard: WeightGuard
    added: AddedTensorSearch
    listener: Listener
    steps: int
    holds_consensus: bool
    watches_loads: bool

    @property
    def traits(self) -> MethodTraits: ...
    def start(self) -> bool: ...
    def step(self) -> None: ...
    def answer(self) -> None: ...
    def central(self) -> Tensor | None: ...
    def stats(self) -> dict[str, float | None]: ...
    def check_weights(self) -> bool: ...
    def abandon(self) -> None: ...
    def _stay(self, timeout_s: float) -> None: ...
    def _leave(self, timeout_s: float) -> bool: ...
