"""Runs PyTorch's DDP communication hooks, counts their all-reduces, and saves and restores their state."""

import contextlib
import dataclasses
import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import GradBucket, ProcessGroup
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from gosgd.gossip.compression.ddp_options import MIN_COMPRESSION_RATE, HookOptions, PowerSGDOptions, ReducedBucket
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_ONE_BUCKET_MB = 2**24
_STATE_TENSORS = "error_dict", "p_memory_dict", "q_memory_dict"
_TINY = 1e-15
"""Too small to change a gradient, but its square is still a normal float32."""


@dataclasses.dataclass
class Bucket:
    """What the hooks use of `GradBucket`, which Python cannot construct."""

    values: Tensor
    parameters: Sequence[Tensor]
    position: int

    def buffer(self) -> Tensor:
        return self.values

    def gradients(self) -> list[Tensor]:
        """Return a view for each parameter. PowerSGD needs at least one row, which a scalar does not have."""
        parts = torch.split(self.values, [parameter.numel() for parameter in self.parameters])
        return [part.view(one.shape or 1) for part, one in zip(parts, self.parameters, strict=True) if len(part)]

    def index(self) -> int:
        return self.position

    def is_last(self) -> bool:
        return False  # `_ModuleHook` counts the iterations


def powersgd_state(group: ProcessGroup, options: HookOptions) -> PowerSGDState:
    # In bfloat16, the hook orthogonalizes column by column in Python. Batches run that loop once for each shape.
    state = PowerSGDState(group, min_compression_rate=MIN_COMPRESSION_RATE, batch_tensors_with_same_shape=True)
    if isinstance(options, PowerSGDOptions):
        state.matrix_approximation_rank = options.rank
        state.start_powerSGD_iter = options.start_step
        state.orthogonalization_epsilon = _TINY**2  # a zero gradient would give 0 / 0
    return state


class _ModuleHook:
    """The hook of one DDP wrapper.

    DDP regroups its buckets after the first backward pass of each process, so also after a resume. PowerSGD's state and
    the order of an all-reduce's sums belong to the final buckets. If DDP's differ, the gradients are copied into those.
    """

    def __init__(self, owner: GradientCompression, ddp: DistributedDataParallel) -> None:
        self._owner, self._options, self.group = owner, owner.options, ddp.process_group
        self.parameters = [parameter for parameter in ddp.parameters() if parameter.requires_grad]
        self._indices = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self.passes = self._process_passes = 0  # backward passes with an all-reduce
        self.layout: list[list[int]] = []  # the parameters of each final bucket; empty until these are known
        self._seen: list[list[int]] = []
        self._deferred: dict[int, Tensor] = {}
        self.state = powersgd_state(self.group, self._options)

    def reduce(self, _: None, bucket: GradBucket) -> Future[Tensor]:
        position, values = bucket.index(), bucket.buffer()
        indices = [self._indices[id(parameter)] for parameter in bucket.parameters()]
        self._seen.append(indices)
        if not self.layout or self._seen == self.layout[: position + 1]:
            future = self._run(values, indices, position)
        else:  # DDP reads the result only after its last bucket
            self._deferred.update(
                zip(indices, torch.split(values, [self.parameters[i].numel() for i in indices]), strict=True)
            )
            future = _completed(values)
        if bucket.is_last():
            self._end_pass()
        return future

    def _end_pass(self) -> None:
        for position, indices in enumerate(self.layout):
            if indices[0] in self._deferred:
                parts = [self._deferred.pop(index) for index in indices]
                mean = self._run(torch.cat(parts), indices, position).wait()
                for part, result in zip(parts, torch.split(mean, [len(part) for part in parts]), strict=True):
                    part.copy_(result)
        if not self.layout and (self._process_passes or self.state.q_memory_dict):
            self.layout = self._seen
        self._seen = []
        self.passes += 1
        self._process_passes += 1

    def _run(self, values: Tensor, indices: list[int], position: int) -> Future[Tensor]:
        parameters = [self.parameters[index] for index in indices]
        self._owner.buckets.append(ReducedBucket(parameters, self.passes))
        if not isinstance(self._options, PowerSGDOptions):
            hook = bf16_compress_hook if self._options.name == "bfloat16" else fp16_compress_hook
            return hook(self.group, Bucket(values, parameters, position))  # type: ignore[arg-type]
        with self._owner.waiting():
            bucket = Bucket(values.to(self._options.wire_dtype(values)), parameters, position)
            return _completed(values.copy_(self._run_powersgd(bucket)))

    def _run_powersgd(self, bucket: Bucket) -> Tensor:
        state, position, device = self.state, bucket.position, bucket.values.device
        state.iter = self.passes
        # To draw the first Q, the hook gives every GPU the same seed, so all workers would get the same dropout masks.
        reseeds_gpu = device.type == "cuda" and position not in state.q_memory_dict
        with torch.random.fork_rng([device], enabled=reseeds_gpu):
            # Wait, as the hook does on GPUs. With gloo, the chains of two buckets could interleave in different orders.
            mean = powerSGD_hook(state, bucket).wait()  # type: ignore[arg-type]
        if (q := state.q_memory_dict.get(position)) is None:
            return mean
        if not mean.sum().isfinite():  # GradScaler skips this step, but the state would stay NaN forever
            for name in _STATE_TENSORS:
                del getattr(state, name)[position]
        elif (state.matrix_approximation_rank <= 2 or q.itemsize == 2) and not q.all():
            # Here the hook uses Gram-Schmidt, with which one zero gradient would keep Q, and so all later ones, zero.
            noise = torch.randn(len(q), generator=torch.Generator().manual_seed(self.passes), device="cpu")
            q.copy_(q.where(q != 0, _TINY * noise.to(q)))
        return mean

    def state_dict(self) -> dict[str, Any]:
        rng = self.state.rng.get_state(legacy=False)["state"]
        return {name: dict(getattr(self.state, name)) for name in _STATE_TENSORS} | {
            "passes": self.passes,
            "layout": self.layout,
            "rng": torch.tensor([*rng["key"].tolist(), rng["pos"]], device="cpu"),
            "process": [self.group.rank(), self.group.size()],
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        self.passes, self.layout = saved["passes"], saved["layout"]
        *keys, position = saved["rng"].tolist()
        self.state.rng.set_state({"bit_generator": "MT19937", "state": {"key": keys, "pos": position}})
        if saved["error_dict"] and saved["process"] != [self.group.rank(), self.group.size()]:
            _log.warning("the checkpoint is from other processes, so PowerSGD's error feedback starts at zero")
            saved = saved | {"error_dict": {}}
        device = self.parameters[0].device
        for name in _STATE_TENSORS:
            setattr(self.state, name, {index: tensor.to(device, copy=True) for index, tensor in saved[name].items()})


def _completed(values: Tensor) -> Future[Tensor]:
    future: Future[Tensor] = Future(devices=None if values.is_cpu else [values.device])
    future.set_result(values)
    return future


class GradientCompression:
    """The hooks of all DDP wrappers of one process. `waiting` times how long PowerSGD blocks the backward pass."""

    def __init__(
        self, options: HookOptions, waiting: Callable[[], contextlib.AbstractContextManager[None]] | None = None
    ) -> None:
        self.options, self.waiting = options, waiting or contextlib.nullcontext
        # PowerSGD cannot overlap with the backward pass, so further buckets would only add three latencies each.
        self.bucket_cap_mb = _ONE_BUCKET_MB if isinstance(options, PowerSGDOptions) else None
        self.hooks: list[_ModuleHook] = []
        self.buckets: list[ReducedBucket] = []

    def register(self, ddp: DistributedDataParallel) -> None:
        """Install the hook. Raises `UserError` if it cannot compress this model's gradients."""
        hook, got = _ModuleHook(self, ddp), f"exchange.compress: got {self.options.name}"
        layers = [layer for layer in ddp.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
        if any(layer.sparse and layer.weight.requires_grad for layer in layers):
            raise UserError(f"{got} with a sparse embedding, expected dense gradients; set sparse=False")
        if dtypes := {one.dtype for one in hook.parameters} - {torch.float64, torch.float32, torch.bfloat16}:
            raise UserError(f"{got} with {dtypes.pop()} weights, expected float32 or bfloat16; or remove compress")
        if isinstance(self.options, PowerSGDOptions) and hook.parameters[0].is_cpu and torch.cuda.is_available():
            raise UserError(f"{got} on the CPU beside a GPU, where PyTorch's hook fails; set CUDA_VISIBLE_DEVICES=''")
        ddp.register_comm_hook(None, hook.reduce)
        self.hooks.append(hook)

    def take_buckets(self) -> list[ReducedBucket]:
        """Return the buckets that were all-reduced since the last call."""
        buckets, self.buckets = self.buckets, []
        return buckets

    def _identity(self) -> dict[str, Any]:
        sizes = [[parameter.numel() for parameter in hook.parameters] for hook in self.hooks]
        return {"options": self.options.model_dump(), "sizes": sizes}

    def state_dict(self) -> dict[str, Any]:
        """Return this process's state. Only the error feedback differs between processes."""
        return self._identity() | {"hooks": [hook.state_dict() for hook in self.hooks]}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if any(saved[key] != value for key, value in self._identity().items()):
            _log.warning("the checkpoint is from another exchange.compress or process count, so its state starts empty")
            return
        for hook, state in zip(self.hooks, saved["hooks"], strict=True):
            hook.load_state_dict(state)
