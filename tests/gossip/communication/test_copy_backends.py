"""Message copies without a GPU. See tests/gpu/test_copies_on_streams.py for stream ordering."""

import pytest
import torch

from gosgd.gossip.communication.queue.copy_backends import CopyBackend, backend_for
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.wire_format import COMPRESSED

D = 16  # number of elements in a 4 x 4 weight matrix (64 bytes)


def test_copies_on_the_cpu_are_complete_when_the_call_returns():
    device, slot, vector = CopyBackend(), torch.zeros(D), torch.ones(D)
    assert device.snapshot(slot, vector, D) is None
    assert slot.tolist() == vector.tolist()
    assert device.fetch(slot) is slot
    assert device.record() is None
    device.protect_snapshot()
    assert type(backend_for(vector)) is CopyBackend


@pytest.mark.parametrize("compress", ["float16", "int8", "modulo"])
def test_message_write_and_merge_need_no_host_device_sync(compress):
    """Meta tensors have no values, so any operation that would need a host-device sync fails on them."""
    meta = torch.device("meta")
    flat = type("FlatParameters", (), {"vector": torch.empty(100_000, device=meta), "parameter_size": 90_000})()
    spec = VectorSpec(100_000, buffers=10_000, compression=Compression(compress), tensor_starts=(0, 1000))
    messages = WeightCopier(flat, 0, CopyBackend(), wire_format=spec.wire_format)
    slots = [torch.empty(100_000, device=meta).view(dtype) for dtype in (torch.float32, COMPRESSED)]
    for step in range(0, 100, 5):
        slot = slots[step // 10 % 2]
        messages.write(slot)
        messages.merge(slot, 0.5, step)
        messages.record_staleness(1)
    with pytest.raises((RuntimeError, NotImplementedError)):
        messages.message_distance()
