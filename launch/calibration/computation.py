"""Times the codecs, PowerSGD and orthogonalization on a model's own tensors and device."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import powerSGD_hook
from torch.futures import Future

from gosgd.gossip.communication.transports.vector_layout import VectorSpec, default_block_count
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.ddp_hooks import Bucket, powersgd_state
from gosgd.gossip.compression.ddp_options import PowerSGDOptions
from gosgd.gossip.compression.loading import COMPRESSORS, Compression
from gosgd.gossip.compression.weight_codec import WeightCodec
from gosgd.gossip.compression.wire_format import COMPRESSED
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.matrices import declared_matrices
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.async_diloco.packets import Header
from gosgd.gossip.simulation.computation import ASYNC_DILOCO, UNCOMPRESSED, powersgd_key
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.orthogonalization import batch_by_shape, make_orthogonal, split_batch
from gosgd.launch.calibration.stopwatch import shortest_seconds
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part

_log = logging.getLogger("gosgd")
_POWERSGD_RANKS = (1, 4, 16, 64)
_MERGE_WEIGHT = 0.5
_UPDATE_SIZE = 1e-3


def time_computation(flat: FlatParameters, own_compression: Compression | None) -> dict[str, Any]:
    """Return the keys of `simulate` with times of computation. One for which a GPU lacks the memory is left out."""
    compressions = {name: Compression(name) for name in COMPRESSORS}
    if own_compression is not None:
        compressions[own_compression.name] = own_compression
    measurements: dict[str, Callable[[], dict[str, Any]]] = {
        "the codecs": partial(_time_messages, flat, list(compressions.values())),
        "PowerSGD": lambda: {"powersgd_time": _time_powersgd(flat)},
        "orthogonalization": lambda: {"orthogonalize_time": _time_orthogonalization(flat)},
    }
    figures: dict[str, Any] = {}
    for subject, measure in measurements.items():
        try:
            with torch.no_grad():
                figures |= measure()
        except torch.OutOfMemoryError:
            _log.warning("%s cannot be timed, because the GPU has too little free memory", subject)
    return figures


def _time_messages(flat: FlatParameters, compressions: Sequence[Compression]) -> dict[str, Any]:
    times = {UNCOMPRESSED: _time_codec(flat, None)}
    times |= {compression.name: _time_codec(flat, compression) for compression in compressions}
    times[ASYNC_DILOCO] = _time_packets(flat)
    return {
        "write_time": {name: write_s for name, (write_s, _) in times.items()},
        "merge_time": {name: merge_s for name, (_, merge_s) in times.items()},
    }


def _time_codec(flat: FlatParameters, compression: Compression | None) -> tuple[float, float]:
    """Return the seconds to write and to merge all blocks, as GoSGD does, without the copies to and from the host."""
    weights = flat.vector.clone()
    spec = VectorSpec(
        flat.dimension,
        weights.dtype,
        blocks=default_block_count(flat.dimension),
        buffers=flat.dimension - flat.parameter_size,
        compression=compression,
        tensor_starts=tuple(flat.parameter_starts),
    )
    blocks = [weights[spec.part(block)] for block in range(spec.blocks)]
    messages, codec = [weights.new_zeros(spec.block_size) for _ in blocks], None
    if spec.wire_format is not None:
        codec = WeightCodec(spec.wire_format, blocks, Workspace(blocks[0]))
        messages = [spec.wire_format.view(slot, block) for block, slot in enumerate(messages)]

    def write() -> None:
        if codec is not None:
            codec.begin_writes()
        for block, (values, message) in enumerate(zip(blocks, messages, strict=True)):
            if codec is not None and message.dtype == COMPRESSED:
                codec.write(block, message)
            else:
                message[: len(values)].copy_(values)

    def merge() -> None:
        for block, (values, message) in enumerate(zip(blocks, messages, strict=True)):
            if codec is None or message.dtype != COMPRESSED:
                values.lerp_(message[: len(values)], _MERGE_WEIGHT)
            elif codec.can_merge_later(block):
                codec.merge_later(block, message, _MERGE_WEIGHT, None)
            else:
                codec.merge(block, message, _MERGE_WEIGHT, None)
        if codec is not None:
            list(codec.finish_merges())

    return shortest_seconds(write, weights.device), shortest_seconds(merge, weights.device)


def _time_packets(flat: FlatParameters) -> tuple[float, float]:
    """Time `async_diloco` with two bits. The simulation adds its orthogonalization."""
    vector = flat.vector.clone()
    weights = BaseWeights(vector, flat.parameter_size)
    header, rule = Header(_MERGE_WEIGHT, 2, final=False), AsyncDiLoCoConfig(orthogonalize=False).rule(1, 2)
    packets: list[Tensor] = []

    def write() -> None:
        packets[:] = [weights.make_packet(block, header, rule) for block in range(len(weights.blocks))]

    def merge() -> None:
        for block, packet in enumerate(packets):
            weights.add(block, packet)

    return shortest_seconds(write, vector.device), shortest_seconds(merge, vector.device)


class _CompletedWork(dist.Work):
    def __init__(self, tensors: list[Tensor]) -> None:
        super().__init__()
        self._future: Future[list[Tensor]] = Future(devices=None if tensors[0].is_cpu else [tensors[0].device])
        self._future.set_result(tensors)

    def get_future(self) -> Future[list[Tensor]]:
        return self._future


class _GroupOfOne(dist.ProcessGroup):
    """Lets PyTorch's hook compute without communicating. `dist.new_group` would need all processes of the job."""

    def __init__(self) -> None:
        super().__init__(0, 1)

    def allreduce(self, tensors: list[Tensor], *_: Any) -> dist.Work:  # type: ignore[override]
        return _CompletedWork(tensors)


def _time_powersgd(flat: FlatParameters) -> dict[str, float]:
    trained = [parameter for parameter in trained_part(flat).parameters if parameter.requires_grad]  # only for shapes
    gradients = flat.vector.new_empty(sum(parameter.numel() for parameter in trained))

    def time_hook(options: PowerSGDOptions) -> float:
        state = powersgd_state(_GroupOfOne(), options)
        state.iter = options.start_step
        gradients.normal_()

        def compress() -> None:
            bucket = Bucket(gradients.to(options.wire_dtype(gradients)), trained, 0)
            gradients.copy_(powerSGD_hook(state, cast(dist.GradBucket, bucket)).wait())

        return shortest_seconds(compress, gradients.device)

    return {
        powersgd_key(rank, dtype): time_hook(PowerSGDOptions.of(name="powersgd", rank=rank, dtype=dtype))
        for dtype in (None, "bfloat16")
        for rank in _POWERSGD_RANKS
    }


def _time_orthogonalization(flat: FlatParameters) -> float:
    updates = torch.empty(flat.parameter_size, device=flat.vector.device).normal_(std=_UPDATE_SIZE)
    untrained_starts = {span.start for span in flat.untrained.values()}
    matrices = [matrix.of(updates) for matrix in declared_matrices(flat) if matrix.start not in untrained_starts]

    def orthogonalize() -> None:
        for batch in batch_by_shape(matrices):
            stacked = torch.stack(batch)
            for part in split_batch(stacked):
                make_orthogonal(part)
            for matrix, result in zip(batch, stacked, strict=True):
                matrix.copy_(result)

    return shortest_seconds(orthogonalize, updates.device) if matrices else 0.0
