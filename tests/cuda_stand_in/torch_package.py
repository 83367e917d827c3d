"""Patches the `torch` package after its import to provide GPU properties and GPU storages."""

import os
from types import SimpleNamespace

import _cuda_stand_in as native

from cuda_stand_in import batch_norm_kernels


def install(torch):
    torch._C._has_cuda = True
    torch.cuda._get_device_properties = _properties
    torch.cuda._device_count_nvml = lambda: len(native.listed_gpus())
    torch.cuda.current_blas_handle = lambda: 0
    batch_norm_kernels.register()
    _patch_storages(torch)


def _properties(index):
    gpu = native.gpu_of(index)
    major, _, minor = _entry_of("STANDIN_CAPABILITY", "8.0", gpu).partition(".")
    name = _entry_of("STANDIN_NAMES", "Stand-in", gpu)
    return SimpleNamespace(
        name=name,
        gcnArchName=name,
        major=int(major),
        minor=int(minor or 0),
        uuid=f"00000000-0000-0000-0000-{gpu:012}",
        total_memory=native.capacity_of(index),
        is_integrated=0,
        multi_processor_count=108,
        warp_size=32,
    )


def _entry_of(variable, default, gpu):
    entries = os.environ.get(variable, default).split(",")
    return entries[gpu % len(entries)]


def _patch_storages(torch):
    """Allow creating and resizing GPU storages. FSDP and `torch.load` need this, and torch would call CUDA for it."""
    resize, new = torch.UntypedStorage.resize_, torch.UntypedStorage.__new__

    def resize_storage(storage, size):
        if not storage.is_cuda:
            return resize(storage, size)
        native.resize_storage(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage), size)
        return storage

    def new_storage(cls, *arguments, **options):
        if torch.device(options.get("device") or "cpu").type != "cuda":
            return new(cls, *arguments, **options)
        return torch.empty(arguments or 0, dtype=torch.uint8, **options).untyped_storage()

    torch.UntypedStorage.resize_, torch.UntypedStorage.__new__ = resize_storage, new_storage
