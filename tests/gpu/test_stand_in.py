"""The CUDA emulator raises the same errors as CUDA, and synchronizes the host at the same points."""

import pytest
import torch
from support.gpus import blocked

pytestmark = pytest.mark.gpu(devices=2)

MISTAKES = {
    "numpy": lambda x: x.numpy(),
    "host and device": lambda x: x + torch.ones(4),
    "two devices": lambda x: x + x.to(0),
    "index on the device": lambda x: torch.ones(4)[x.long()],
    "generator of the host": lambda x: x.normal_(generator=torch.Generator()),
    "pinning": lambda x: x.pin_memory(),
    "too much memory": lambda x: x.new_empty(1 << 40),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_cuda_emulator_raises_on_device_misuse(mistake):
    with pytest.raises((RuntimeError, TypeError)):
        MISTAKES[mistake](torch.ones(4, device="cuda:1"))


@pytest.mark.gpu(only="stand-in")
def test_non_blocking_copy_to_host_is_visible_only_after_synchronize(stand_in_log):
    late = torch.ones(4, device="cuda").to("cpu", non_blocking=True)
    assert late.is_pinned() and late.isnan().all() and not stand_in_log.events("sync")
    torch.cuda.synchronize()
    torch.cuda.synchronize()
    assert late.sum() == 4 and len(stand_in_log.events("sync")) == 1, "the second wait had nothing to wait for"


@pytest.mark.gpu(only="stand-in")
def test_emulated_cuda_event_after_wait_stream_completes_only_when_other_stream_finishes():
    side = torch.cuda.Stream()
    with blocked(side):
        assert torch.cuda.current_stream().record_event().query()
        torch.cuda.current_stream().wait_stream(side)
        event = torch.cuda.current_stream().record_event()
        assert not event.query()
    assert event.query()


def test_freed_memory_stays_reserved_until_empty_cache():
    torch.cuda.empty_cache()
    before = torch.cuda.memory_reserved()
    torch.empty(1 << 26, dtype=torch.uint8, device="cuda")
    assert torch.cuda.memory_reserved() >= before + (1 << 26)
    torch.cuda.empty_cache()
    assert torch.cuda.memory_reserved() == before


@pytest.mark.gpu(devices=3)
def test_nccl_group_splits_batches_checks_arguments_and_aborts(job):
    assert job.under_torchrun("nccl_group.py", ranks=3).output.count("checked") == 3
