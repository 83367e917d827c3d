"""Tracks the modules that a script has wrapped in DDP, and the DDP state that a restarted rank must recover."""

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
    """One module wrapped in DDP.

    Attributes:
        number: index of this DDP instance in order of construction, which is the same on all ranks.
        group: the name of the process group that all-reduces its gradients.
        synchronized: the parameters whose gradients DDP all-reduces.
        syncs: number of backward passes in this process that have all-reduced its gradients.
        may_defer: whether its communication hook, if any, is known not to wait for the all-reduce that it starts.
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
        self._elements_to_reduce = 0
        self.restoration = BucketRestoration(ddp)
        self.buffers = Buffers()
        self.unnamed_records = UnnamedRecords(self.module)
        self.is_used = False
        self.syncs = 0
        self.may_defer = True
        self._has_final_buckets = False
        self._paused_ddp: Any = None
        self._static_graph_parameters: list[Tensor] = []
        self._bucket_broadcasts = 0

    @property
    def is_warm(self) -> bool:
        """Whether DDP is past its first iterations, in which it issues extra collectives to rebuild its buckets."""
        ddp = self.ddp()
        keeps_buckets = ddp is None or (ddp.find_unused_parameters and not ddp.static_graph and self.syncs > 0)
        return self._has_final_buckets or keeps_buckets

    @property
    def defers(self) -> bool:
        """Whether DDP waits for its all-reduces only at the end of the backward pass."""
        return self.may_defer and not (self.syncs == 0 and self.has_static_graph)

    @property
    def takes_further_passes(self) -> bool:
        """Whether extra passes for other ranks are safe: not in the first step, which `static_graph` records."""
        return self.syncs > 0 or not self.has_static_graph

    @property
    def has_static_graph(self) -> bool:
        """Whether DDP uses `static_graph`, and so records the graph in its first passes, which cannot be skipped."""
        return bool(getattr(self.ddp(), "static_graph", False))

    def lacks_buckets(self, ranks: Ranks) -> bool:
        """Return whether the other ranks have rebuilt their buckets before this process's first all-reduce."""
        return self.syncs == 0 and ranks.board.has(self._buckets_record())

    def _buckets_record(self) -> str:
        return f"buckets-{self.number}-{self._bucket_broadcasts}"

    def begin_sum(self, may_back_up: bool) -> None:
        """Reset the count of elements still to be reduced, before the first all-reduce of a backward pass."""
        self._elements_to_reduce = self._elements
        self.restoration.begin_pass(may_back_up)

    def count_bucket(self, call: CollectiveCall) -> None:
        self._elements_to_reduce -= call.inputs[0].numel()

    @property
    def has_begun_all_buckets(self) -> bool:
        return self._elements_to_reduce <= 0

    def count_all_reduce(self) -> None:
        """Count a backward pass with an all-reduce. The first one shows which parameters a static graph uses."""
        self.syncs += 1
        if self.syncs == 1 and self.has_static_graph:
            self._static_graph_parameters = [one for one in self.synchronized if one.grad is not None]

    def summed_parameters(self) -> list[Tensor]:
        """Return the parameters for which DDP expects a gradient in each backward pass."""
        return [one for one in self._static_graph_parameters or self.synchronized if one.requires_grad]

    def pause_sync(self, ddp: Any) -> None:
        """Disable gradient synchronization on the DDP instance that is being called, as entering `no_sync` does."""
        if ddp.require_backward_grad_sync:
            self._paused_ddp, ddp.require_backward_grad_sync = ddp, False

    def resume_sync(self) -> None:
        """Undo `pause_sync`, if active. The next forward pass then syncs the buffers, as after any all-reduce."""
        if (ddp := self._paused_ddp) is not None:
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True
            self._paused_ddp = None

    def skip_forward(self, ddp: Any) -> None:
        """Reproduce the side effects of a skipped DDP forward pass: sync the buffers and update DDP's sync flag."""
        if ddp.require_forward_param_sync:
            self.buffers.take_received()
        ddp.require_forward_param_sync = torch.is_grad_enabled() and ddp.require_backward_grad_sync

    def prepare_all_reduce(self, roots: Sequence[Tensor]) -> None:
        """Prepare DDP's reducer to all-reduce in the backward pass from `roots`, as a forward pass would."""
        ddp = self.ddp()
        self.reducer.prepare_for_forward()
        self.reducer.prepare_for_backward(list(roots) if ddp.find_unused_parameters and not ddp.static_graph else [])

    def rebuild_buckets(self) -> None:
        """Rebuild DDP's buckets now, not in the next forward pass, so that a joining rank can read their order."""
        if self.syncs and not self.is_warm and self.ddp().reducer._rebuild_buckets():
            self.ddp()._has_rebuilt_buckets = True

    def agree_on_buckets(
        self, call: CollectiveCall, ranks: Ranks, group: StepGroup, has_members: Callable[[], bool]
    ) -> None:
        """Run DDP's broadcast of the bucket order, and store the result on the board for restarted ranks to read."""
        name = self._buckets_record()
        self._bucket_broadcasts += 1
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
        ddp = self.ddp()
        syncs = getattr(ddp, "forward_sync_buffers", None)
        return ddp is not None and bool(ddp.broadcast_buffers if syncs is None else syncs) and bool(ddp.modules_buffers)

    def begin_to_sync_buffers(self, group: StepGroup, rank: int) -> list[Callable[[], None]]:
        """Start broadcasting the lowest live rank's buffers. Call the returned functions after `StepGroup.finish`."""
        if not self.broadcasts_buffers or not group.members:
            return []
        ddp = self.ddp()
        ddp._assign_modules_buffers()
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        for buffer in ddp.modules_buffers:
            by_dtype.setdefault(buffer.dtype, []).append(buffer)
        self.buffers.drop_received()
        return [self.buffers.begin_broadcast(buffers, group, rank) for buffers in by_dtype.values()]


class Models:
    """The script's current DDP models. `StepReplay` sets `slots`, which tracks the state of all modules."""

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
        """Register a new DDP instance, and forget those that were garbage-collected or wrap the same module."""
        kept = [one for one in self._models if one.ddp() is not None and one.module is not ddp.module]
        self._models = [*kept, DDPModel(self._count, ddp, group)]
        self._count += 1
        self._state = None
        return self._models[-1]

    def find(self, ddp: Any) -> DDPModel | None:
        """Look up a DDP instance by its reducer, because Accelerate's regional compilation calls a shallow copy."""
        return next((one for one in self._models if one.reducer is ddp.reducer), None)

    @property
    def are_warm(self) -> bool:
        used = [one for one in self._models if one.is_used]
        return bool(used) and all(one.is_warm for one in used)

    @property
    def state(self) -> ScriptState:
        """The training state of the current models, which is checkpointed and sent to restarted ranks."""
        return self.prepare_state()

    def prepare_state(self) -> ScriptState:
        """Return `state`, rebuilding it if a model was added. Must be called before that model's first forward pass."""
        if self._state is None:
            with_own_buffers = [model.module for model in self._models if not model.broadcasts_buffers]
            self._state = ScriptState([model.module for model in self._models], self.slots, with_own_buffers)
        return self._state
