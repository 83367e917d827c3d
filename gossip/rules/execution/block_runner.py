"""Runs one instance of an update rule on one block of the weights, blocking or in the background."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.rules.base import UpdateRule
from gosgd.gossip.rules.execution.block_compression import BlockCompression
from gosgd.gossip.rules.execution.loading import NO_OVERLAPPED_MIX_MESSAGE, has_apply_hook, is_built_in
from gosgd.gossip.rules.execution.master_weights import MasterWeights, uses_master_weights
from gosgd.gossip.rules.execution.mixer import Mixer, NoMixer
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.rules.execution.runner import RuleRunner
from gosgd.gossip.runtime.devices.background_queue import BackgroundQueue, use_on_current_stream
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.schedules.compressed_mixing import CompressionContext
from gosgd.gossip.schedules.delayed_mixing import apply_to_buffers
from gosgd.gossip.schedules.neighbour_exchange import NeighbourExchange
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.errors import ConfigError
from gosgd.utils.private_random import private_random


class BlockRunner(RuleRunner):
    """Calls the hooks of one block's rule, and holds the result of its exchange until that is applied.

    From `start_exchange` until `wait`, the rule and its state belong to the background thread.

    Args:
        block: the elements of the flat vector. If they are all buffers, the rule is never called.
        context: None without `exchange.compress`.

    Attributes:
        queue: runs the exchanges in the background; None if they block.
    """

    _neighbours: NeighbourExchange

    def __init__(
        self,
        rule: UpdateRule,
        flat: FlatParameters,
        job: Job,
        neighbours: NeighbourExchange,
        show: Callable[[str], None],
        block: slice,
        context: CompressionContext | None,
        seed: int,
    ) -> None:
        super().__init__(rule, flat, job, neighbours, block)
        self._show = show
        if uses_master_weights(rule, context is not None, flat):
            self._vectors = MasterWeights(flat, block)
        self.queue: BackgroundQueue | None = None
        self._context = context if self.has_parameters else None
        self._compression: BlockCompression | None = None
        self._seed = f"{seed} {block.start}"
        self._buffer_span = slice(min(max(block.start, flat.parameter_size), block.stop), block.stop)
        self._has_apply_hook = self.has_parameters and has_apply_hook(rule)
        self._pending: dict[str, Tensor] = {}  # the snapshots and results of an exchange that is not applied yet
        self._wait: Callable[[], None] | None = None

    def overrides(self, hook: str) -> bool:
        return self.has_parameters and super().overrides(hook)

    @torch.no_grad()
    def start(self, step: int, group: dist.ProcessGroup | None) -> None:
        super().start(step, group)
        self.start_compression(lambda weights: weights)

    @torch.no_grad()
    def start_compression(self, origin: Callable[[Tensor], Tensor]) -> None:
        """Create the compressors. Modulo takes its first range from the distance to `origin(weights)`."""
        if self._context is not None:
            weights, of_weights = origin(self._vectors.weights()), not self.overrides("exchange")
            self._compression = BlockCompression(self._context, weights, self._vectors.sizes, of_weights)

    @torch.no_grad()
    def start_from_mean(self, average: Callable[[Tensor], Tensor]) -> None:
        """Initialize the state again, from the workers' mean weights."""
        if self.overrides("init"):
            self._initialize(average(self._vectors.weights()))

    @torch.no_grad()
    def restart_tensors(self, indices: Sequence[int], average: Callable[[Tensor], Tensor]) -> None:
        """Drop the state, error feedback and exchange in flight of the `flat.tensors` that all workers have loaded."""
        self.wait()
        pending, offset = self._pending, self._buffer_span.start
        for span in (self._flat.spans[index] for index in indices if pending):
            part = slice(max(0, span.start - offset), max(0, span.stop - offset))
            pending["mixed_buffers"][part] = pending["buffers"][part]
        loaded = self._vectors.mask({self._flat.tensors[index].name for index in indices})
        if not loaded.any():
            return
        if isinstance(self._vectors, MasterWeights):
            self._vectors.remainder.masked_fill_(loaded, 0)
        for name in pending.keys() & {"change", "result", "snapshot"}:
            pending[name] = torch.where(loaded, 0 if name == "change" else self._vectors.weights(), pending[name])
        self._restart_state(loaded, average)
        if self._compression is None:
            return
        if not self.overrides("exchange"):
            self.start_compression(average)
        elif loaded.all():
            self.start_compression(lambda weights: weights)
        else:
            for error in filter(self._is_elementwise, tree_leaves(self._compression.live_state())):
                error.masked_fill_(loaded.to(error.device), 0)

    def _restart_state(self, loaded: Tensor, average: Callable[[Tensor], Tensor]) -> None:
        """Call `init` again. If the state has only numbers and vectors like the weights, other tensors keep theirs."""
        old, self._state = self._state, {}
        self.start_from_mean(average)
        new = self._state
        vectors = [key for key in old if self._is_elementwise(old[key]) and self._is_elementwise(new.get(key))]
        if all(key in vectors or isinstance(old[key], int | float) for key in old):
            self._state = old | {key: new[key].where(loaded.to(new[key].device), old[key]) for key in vectors}

    def _is_elementwise(self, value: object) -> bool:
        return isinstance(value, Tensor) and value.shape == (self._vectors.size,)

    def _update_attributes(self) -> None:
        if self._wait is None:
            super()._update_attributes()

    def _mixer(self, hook: str, op: Mix) -> Mixer | NoMixer:
        if hook == "gradient" and self.queue is not None:
            return NoMixer(NO_OVERLAPPED_MIX_MESSAGE)
        compression = self._compression if hook == "exchange" else None
        return Mixer(self._describe_hook(hook), op, self._rule.rank, self._neighbours, self._call_check, compression)

    # ---- exchanges

    @torch.no_grad()
    def start_exchange(self, op: Mix, prepare: Callable[[], None]) -> None:
        """Exchange a snapshot of the block. The thread that does so calls `prepare` first."""
        if self.queue is None and not self._has_apply_hook:  # no snapshot is needed
            prepare()
            self.exchange(op)
            self._flat.write_back(self._block)
            return
        self._pending = {"snapshot": self._vectors.weights(), "buffers": self._flat.vector[self._buffer_span].clone()}

        def run() -> None:
            prepare()
            self._exchange_snapshot(op)

        if self.queue is None:
            run()
        else:
            self._wait = self.queue.submit(run)

    def _calls_exchange(self) -> bool:
        return self._compression is not None or super()._calls_exchange()

    def _call_exchange(self, weights: Tensor, op: Mix) -> Tensor:
        seed, compression = f"{self._seed} {self._rule.step}", self._compression
        if compression is not None:
            compression.begin_exchange(seed)
        is_custom = not is_built_in(self._rule) or (compression is not None and not compression.compression.is_built_in)
        generators = private_random((seed, self._rule.rank), rejects_reseeding=is_custom)
        with contextlib.nullcontext() if self.queue is None else generators:
            mix = self._mixer("exchange", op)
            result = self._call("exchange", weights, self._state, mix)
        if compression is not None and not compression.was_used and isinstance(mix, Mixer) and mix.sent_as_given:
            raise ConfigError(
                f"rule {self._name}: got {mix.sent_as_given[0]}, which compress={compression.compression.name} does not"
                " change, expected mix(tensor) or a use of mix.compressor; or remove compress"
            )
        return result

    @torch.no_grad()
    def _exchange_snapshot(self, op: Mix) -> None:
        pending = self._pending
        if not self._flat.vector.is_cpu:
            use_on_current_stream([self._state, pending, self._compression and self._compression.live_state()])
        if self._has_apply_hook and is_built_in(self._rule):  # DiLoCo's alpha needs no snapshot
            pending["result"] = self._call_exchange(pending.pop("snapshot"), op)
        elif self.has_parameters:
            result = self._call_exchange(pending["snapshot"].clone(), op).to(self._flat.vector.device)
            if self._has_apply_hook:
                pending["result"] = result.clone()  # it may be part of the state, which the other hooks change
            else:
                snapshot = pending.pop("snapshot")
                pending["change"] = torch.sub(result, snapshot, out=snapshot)
        pending["mixed_buffers"] = pending["buffers"].clone()
        self._mix_exactly(op, pending["mixed_buffers"])
        # Stop comparing the workers' calls: a built-in rule repeats them, and with NCCL the host would have to wait.
        if is_built_in(self._rule):
            self.wait_for_end()

    @torch.no_grad()
    def load_global_weights(self) -> None:
        """Write DiLoCo's x into the model, with the exchange in flight, and without touching the master weights."""
        self.wait()
        if self.has_parameters:
            ParameterVectors(self._flat, self._block).set_weights(self._state["x"])

    def wait(self) -> None:
        """Wait for the exchange in the background, without applying it."""
        if self._wait is not None:
            self._wait()
            self._wait = None
            use_on_current_stream([self._state, self._pending])
            self._update_attributes()

    @torch.no_grad()
    def apply_exchange(self) -> None:
        self.wait()
        pending, self._pending = self._pending, {}
        if "change" in pending:
            self._vectors.add_to_weights(pending["change"])
        elif "result" in pending:
            weights = self._vectors.weights()
            arguments = weights, pending.get("snapshot", weights), pending["result"], self._state
            self._vectors.set_weights(self._call_locally("apply", *arguments))
        if pending and len(pending["buffers"]):
            apply_to_buffers(self._flat.vector[self._buffer_span], pending["buffers"], pending["mixed_buffers"])
            self._flat.write_back(self._buffer_span)

    # ---- checkpoints

    def state_dict(self) -> dict[str, Any]:
        self.wait()
        state = super().state_dict()
        if isinstance(self._vectors, MasterWeights):
            state["remainder"] = self._vectors.remainder.to("cpu", copy=True)
        if self._pending:
            state["pending"] = {name: tensor.to("cpu", copy=True) for name, tensor in self._pending.items()}
        if self._compression is not None:
            state["compression"] = self._compression.state_dict()
        return state

    def restore(self, saved: dict[str, Any]) -> None:
        self.wait()
        saved = self._restore_precision(saved)
        super().restore(saved)
        device = self._flat.vector.device
        self._pending = {name: tensor.to(device, copy=True) for name, tensor in saved.get("pending", {}).items()}
        if "compression" not in saved:
            return
        if self._compression is not None and saved["compression"]["name"] == self._compression.compression.name:
            self._compression.load_state_dict(saved["compression"])
        elif self._rule.rank == self._block.start == 0:
            self._show(
                f"warning: exchange.compress is no longer {saved['compression']['name']}, so the job resumes without"
                " that compressor's state and error feedback"
            )

    def _restore_precision(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Restore the master weights. If only the checkpoint or only this job has them, convert the rule's tensors."""
        dtype = self._flat.vector.dtype
        saved_dtype = saved["remainder"].dtype if "remainder" in saved else dtype
        if isinstance(self._vectors, MasterWeights):
            self._vectors.remainder[:] = saved.get("remainder", 0)
            dtype = self._vectors.remainder.dtype

        def convert(tensor: Tensor) -> Tensor:
            return tensor.to(dtype) if tensor.dtype == saved_dtype else tensor

        pending = {name: one if "buffers" in name else convert(one) for name, one in saved.get("pending", {}).items()}
        return saved | {"state": tree_map_only(Tensor, convert, saved["state"]), "pending": pending}
