"""Connects `BaseWeights` (tensors on the device) to `Delivery`, which broadcasts updates as bytes in host memory."""

import itertools
import logging
import statistics
from collections import deque
from collections.abc import Callable
from functools import partial

import torch
from torch import Event

from gosgd.gossip.communication.queue import copying
from gosgd.gossip.communication.queue.channels import Bytes
from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.methods.async_diloco.base_weights import BaseWeights
from gosgd.gossip.methods.async_diloco.delivery import Delivery, DeliveryLimits
from gosgd.gossip.methods.async_diloco.outer_step import OuterRule
from gosgd.gossip.methods.async_diloco.packets import Header
from gosgd.gossip.weights.divergence import AsyncRms
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.tensor_pieces import checksum

_log = logging.getLogger("gosgd")
_SMALL_MODEL_LOG_BYTES, _SMALL_MODEL_LOG_PACKETS = 64 << 20, 1024
"""Updates kept for retransmission may use as much memory as the model. For small models, that limit is raised to
64 MiB or 1024 updates, whichever is smaller."""
_PACKETS_IN_WINDOW = 4
_NUM_WINDOWS = 6
_GROWTH_THRESHOLD = 1.5
"""Training counts as unstable if the mean update magnitude keeps growing by this factor every four updates. A linear
LR warm-up grows more slowly than that after its first twelve updates."""


class UpdateGrowthMonitor:
    """Detects exponential growth in the magnitude of outer updates, including their momentum and error feedback."""

    def __init__(self) -> None:
        self._window: list[float] = []
        self._window_means: deque[float] = deque(maxlen=_NUM_WINDOWS)

    def detect_growth(self, size: float) -> bool:
        """Record an update's RMS magnitude, and return whether recent updates have grown exponentially."""
        self._window.append(size)
        if len(self._window) < _PACKETS_IN_WINDOW:
            return False
        self._window_means.append(statistics.fmean(self._window))
        self._window.clear()
        is_growing = all(
            later > _GROWTH_THRESHOLD * earlier > 0 for earlier, later in itertools.pairwise(self._window_means)
        )
        return is_growing and len(self._window_means) == _NUM_WINDOWS


class SharedBase:
    """Keeps a worker's global weights in sync with its peers. Only `begin` and `finish` synchronize the GPU.

    Args:
        approve: gets the RMS of an update's quantization scales, and returns False to drop a diverged update.
    """

    def __init__(
        self, flat: FlatParameters, weights: BaseWeights, transport: Transport, approve: Callable[[AsyncRms], bool]
    ) -> None:
        self._flat = flat
        self._clock = transport.clock
        self._passes_divergence_check = approve
        self.backend = copying.backend_for(flat.vector)  # type: ignore[attr-defined]
        self._completions = CompletionQueue(blocking=transport.clock.simulated)
        self.weights = weights
        self.blocks = range(len(weights.blocks))
        self.delivery = Delivery(transport, self, self._delivery_limits(transport))
        self._growth_monitors = [UpdateGrowthMonitor() for _ in self.blocks]
        self._has_warned = False

    def _delivery_limits(self, transport: Transport) -> DeliveryLimits:
        base, num_blocks, slot_bytes = self.weights.vector, len(self.blocks), transport.spec.slot_bytes
        packet_bytes = min(block.packet_bytes(1, base.dtype) for block in self.weights.blocks)
        log_bytes = max(
            base.nbytes // num_blocks,
            min(_SMALL_MODEL_LOG_BYTES // num_blocks, _SMALL_MODEL_LOG_PACKETS * packet_bytes),
        )
        # A joining worker requests enough to fill all in-flight buffers. But about as many bytes of updates pile up
        # during the download, and if they overflowed the peers' logs, it would have to start again.
        requested_bytes = min(transport.blocks * slot_bytes, num_blocks * log_bytes // 8)
        return DeliveryLimits(
            blocks=num_blocks,
            slot_bytes=slot_bytes,
            timed_bytes=min(packet_bytes, slot_bytes),
            log_bytes=log_bytes,
            requests=1 + requested_bytes * num_blocks // base.nbytes,
        )

    def _undo_rounding(self, block: int) -> None:
        """With mixed dtypes, narrow parameters hold the global weights rounded, which must not count as an update."""
        flat, bounds = self._flat, self.weights.blocks[block].parameters
        for start, parameter in zip(flat.parameter_starts, flat.parameters, strict=True):
            if parameter.dtype != flat.vector.dtype and bounds.start - parameter.numel() < start < bounds.stop:
                span = slice(max(start, bounds.start), min(start + parameter.numel(), bounds.stop))
                weights, base = flat.vector[span], self.weights.vector[span]
                weights.copy_(weights.to(parameter.dtype)).sub_(base.to(parameter.dtype)).add_(base)

    def _share_of(self, block: int) -> float:
        return sum(span.stop - span.start for span in self.weights.blocks[block]) / self._flat.dimension

    def _write_back_block(self, block: int) -> None:
        for span in self.weights.blocks[block]:
            if span.start < span.stop:
                self._flat.write_back(span)

    # ---- called by `AsyncDiLoCo`

    def begin(self) -> None:
        """Initialize the global weights from this worker's local weights."""
        for block in self.blocks:
            self.weights.copy_weights_to_base(block)
        self.delivery.begin(int(checksum(self.weights.vector)))

    def send(self, block: int, header: Header, rule: OuterRule) -> None:
        """Compress a weight block's outer update. On a GPU, it is applied and sent after its copy to host memory."""
        self._undo_rounding(block)
        packet = self.weights.make_packet(block, header, rule)
        self._clock.write_message(self._share_of(block))
        self._write_back_block(block)
        self._completions.add(self.backend.record(), partial(self._send_unless_diverged, block, packet))

    def _send_unless_diverged(self, block: int, packet: torch.Tensor) -> None:
        magnitude = AsyncRms(self.weights.scales(block, packet).float(), None)
        if not self._passes_divergence_check(magnitude):
            self.weights.reset_outer_state(block)
            return
        if self.delivery.complete:
            self.delivery.send(block, packet.numpy())
        if self._growth_monitors[block].detect_growth(magnitude.read()) and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "worker %d: its updates and their compression error grow exponentially, so training is probably"
                " unstable; lower outer_lr, outer_momentum or the learning rate",
                self.delivery.channels.transport.me.rank,
            )

    def commit_local_weights(self, block: int) -> None:
        """Copy a block of the local weights directly into the global weights, for a worker without peers."""
        self.weights.copy_weights_to_base(block)
        self.delivery.record_direct_update(block)

    def exchange(self, now: float) -> None:
        """Apply the local updates that the device has finished compressing, then send and receive pending updates."""
        self._completions.run_completed()
        self.delivery.exchange(now)

    def finish(self) -> None:
        """Wait for the device to finish compressing this worker's pending updates, and apply them."""
        self._completions.finish()

    def reset_weights(self) -> None:
        """Reset the local weights to the global weights."""
        for block in self.blocks:
            self.weights.reset_weights(block)
        self._flat.write_back()

    # ---- callbacks through which `Delivery` reads and updates the global weights

    def add(self, block: int, packet: Bytes) -> None:
        self._undo_rounding(block)
        self.weights.add(block, torch.frombuffer(packet, dtype=torch.uint8))
        self._clock.merge_message(self._share_of(block))
        self._write_back_block(block)

    def copy(self, block: int) -> tuple[Bytes, Event | None]:
        return self.weights.copy_block(block).numpy(), self.backend.record()

    def load(self, block: int, data: Bytes) -> None:
        self.weights.load_block(block, torch.frombuffer(data, dtype=torch.uint8))
        self._write_back_block(block)
