"""The modules that a script has in DDP, and what their DDP needs after a restart."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.extras.run.collectives.call import CollectiveCall
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.extras.run.recovery.script_state import ScriptState
from gosgd.extras.run.state.earlier_formats import UnnamedRecords
from gosgd.extras.run.state.module_state import ModuleState
from gosgd.extras.run.synchronous.step.bucket_restoration import BucketRestoration
from gosgd.extras.run.synchronous.step.buffers import Buffers
from gosgd.extras.run.synchronous.step.step_group import StepGroup, broadcast_of


class DDPModel:
    """One module in DDP.

    Attributes:
        number: counts the script's calls of DDP, so it is the same on all ranks.
        group: the name of the process group through which its gradients go.
        synchronized: the parameters whose gradients DDP all-reduces.
        syncs: backward passes of this process that have summed its gradients.
        may_defer: whether its communication hook is known not to wait for its own all-reduce.
    """

    def __init__(self, number: int, ddp: Any, group: str) -> None:
        self.number = number
        self.module: nn.Module = ddp.module
        self.device: torch.device = ddp.device
        self.group = group
        self.ddp: Callable[[], Any] = weakref.ref(ddp)
        self.reducer = ddp.reducer
        self.parameters = list(self.module.parameters())
        named = self.module.named_parameters()
        self.synchronized = [one for name, one in named if one.requires_grad and name not in ddp.parameters_to_ignore]
        self._elements = sum(one.numel() for one in self.synchronized)
        self._elements_to_sum = 0
        self.restoration = BucketRestoration(ddp)
        self.buffers = Buffers()
        self.unnamed_records = UnnamedRecords(self.module)
        self.is_used = False
        self.syncs = 0
        self.may_defer = True
        self._has_final_buckets = False
        self._paused: Any = None
        self._static: list[Tensor] = []
        self._broadcasts = 0

    @property
    def is_warm(self) -> bool:
        """Whether DDP is past its first iterations, in which it makes other operations than later."""
        ddp = self.ddp()
        keeps_buckets = ddp is None or (ddp.find_unused_parameters and not ddp.static_graph and self.syncs > 0)
        return self._has_final_buckets or keeps_buckets

    @property
    def defers(self) -> bool:
        """Whether DDP waits for no all-reduce before the end of the backward pass."""
        return self.may_defer and not (self.syncs == 0 and self.has_static_graph)

    @property
    def takes_further_passes(self) -> bool:
        """Whether passes for other ranks leave DDP as it is. A static graph counts all passes of its first step."""
        return self.syncs > 0 or not self.has_static_graph

    @property
    def has_static_graph(self) -> bool:
        """Whether DDP learns the graph from its first passes, which therefore have to be real ones."""
        return bool(getattr(self.ddp(), "static_graph", False))

    def lacks_buckets(self, ranks: Ranks) -> bool:
        """Return whether the other ranks have rebuilt their buckets before this process's first all-reduce."""
        return self.syncs == 0 and ranks.board.has(self._buckets_record())

    def _buckets_record(self) -> str:
        return f"buckets-{self.number}-{self._broadcasts}"

    def begin_sum(self, may_back_up: bool) -> None:
        """Reset the count of buckets, because a backward pass begins its all-reduces."""
        self._elements_to_sum = self._elements
        self.restoration.begin_pass(may_back_up)

    def count_bucket(self, call: CollectiveCall) -> None:
        """Count the elements of a bucket whose all-reduce begins."""
        self._elements_to_sum -= call.inputs[0].numel()

    @property
    def has_begun_all_buckets(self) -> bool:
        """Whether the current backward pass has given all buckets to the group."""
        return self._elements_to_sum <= 0

    def count_all_reduce(self) -> None:
        """Count a backward pass with an all-reduce. The first one shows which parameters a static graph uses."""
        self.syncs += 1
        if self.syncs == 1 and self.has_static_graph:
            self._static = [one for one in self.synchronized if one.grad is not None]

    def summed_parameters(self) -> list[Tensor]:
        """Return the parameters whose hooks DDP expects in a backward pass."""
        return [one for one in self._static or self.synchronized if one.requires_grad]

    def pause_sync(self, ddp: Any) -> None:
        """Do what entering `no_sync` does, for the DDP that is being called."""
        if ddp.require_backward_grad_sync:
            self._paused, ddp.require_backward_grad_sync = ddp, False

    def resume_sync(self) -> None:
        """Undo `pause_sync`, if it has been called. The next forward pass then takes the buffers, as after any sum."""
        if (ddp := self._paused) is not None:
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True
            self._paused = None

    def skip_forward(self, ddp: Any) -> None:
        """Apply the lowest rank's buffers and set DDP's flag for them, as a skipped forward pass would have done."""
        if ddp.require_forward_param_sync:
            self.buffers.take_received()
        ddp.require_forward_param_sync = torch.is_grad_enabled() and ddp.require_backward_grad_sync

    def prepare_all_reduce(self, roots: Sequence[Tensor]) -> None:
        """Prepare DDP's reducer to all-reduce in the backward pass from `roots`, as a forward pass would."""
        ddp = self.ddp()
        self.reducer.prepare_for_forward()
        self.reducer.prepare_for_backward(list(roots) if ddp.find_unused_parameters and not ddp.static_graph else [])

    def rebuild_buckets(self) -> None:
        """Let DDP order its buckets now instead of in its next forward pass, so that a joiner finds them ready."""
        if self.syncs and not self.is_warm and self.ddp().reducer._rebuild_buckets():
            self.ddp()._has_rebuilt_buckets = True

    def agree_on_buckets(
        self, call: CollectiveCall, ranks: Ranks, group: StepGroup, has_members: Callable[[], bool]
    ) -> None:
        """Answer a broadcast with which DDP orders its buckets. A restarted rank needs the order of the others."""
        name = self._buckets_record()
        self._broadcasts += 1
        self._has_final_buckets = True
        self.restoration.forget_layout()
        if group.members and not ranks.board.has(name):
            group.begin(broadcast_of(call.results)).wait()
            if group.members:
                ranks.board.put_parts(name, *encode(None, call.results))
                return
        ranks.wait(lambda: ranks.board.has(name) or not has_members())
        if record := ranks.board.get(name):
            call.deliver(decode(record)[1])

    @property
    def broadcasts_buffers(self) -> bool:
        """Whether DDP gives all ranks the buffers of the lowest one."""
        ddp = self.ddp()
        syncs = getattr(ddp, "forward_sync_buffers", None)
        return ddp is not None and bool(ddp.broadcast_buffers if syncs is None else syncs) and bool(ddp.modules_buffers)

    def begin_to_sync_buffers(self, group: StepGroup, rank: int) -> list[Callable[[], None]]:
        """Send the buffers of the lowest member with the gradients. Call the results after `StepGroup.finish`."""
        if not self.broadcasts_buffers or not group.members:
            return []
        ddp = self.ddp()
        ddp._assign_modules_buffers()
        by_type: dict[torch.dtype, list[Tensor]] = {}
        for buffer in ddp.modules_buffers:
            by_type.setdefault(buffer.dtype, []).append(buffer)
        self.buffers.drop_received()
        return [self.buffers.begin_broadcast(buffers, group, rank) for buffers in by_type.values()]


class Models:
    """The models that a script has in DDP at present.

    Attributes:
        slots: the state of all modules, which `Replay` provides.
    """

    slots: ModuleState

    def __init__(self) -> None:
        self._models: list[DDPModel] = []
        self._count = 0
        self._state: ScriptState | None = None

    def __iter__(self) -> Iterator[DDPModel]:
        return iter(self._models)

    def __len__(self) -> int:
        return len(self._models)

    def add(self, ddp: Any, group: str) -> DDPModel:
        """Add a new DDP, and forget those that the script has dropped."""
        kept = [one for one in self._models if one.ddp() is not None and one.module is not ddp.module]
        self._models = [*kept, DDPModel(self._count, ddp, group)]
        self._count += 1
        self._state = None
        return self._models[-1]

    def find(self, ddp: Any) -> DDPModel | None:
        """Find a DDP by its reducer, because Accelerate's regional compilation calls a shallow copy."""
        return next((one for one in self._models if one.reducer is ddp.reducer), None)

    @property
    def are_warm(self) -> bool:
        """Whether a model has been used, and all that have been are past DDP's first iterations."""
        used = [one for one in self._models if one.is_used]
        return bool(used) and all(one.is_warm for one in used)

    @property
    def state(self) -> ScriptState:
        """The state of the current models."""
        return self.prepare_state()

    def prepare_state(self) -> ScriptState:
        """Build `state` if a model is new. This has to see the model before its first pass."""
        if self._state is None:
            with_own_buffers = [model.module for model in self._models if not model.broadcasts_buffers]
            self._state = ScriptState([model.module for model in self._models], self.slots, with_own_buffers)
        return self._state
