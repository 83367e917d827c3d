"""Installs the CUDA emulator when a process imports torch, if STANDIN_GPUS is set."""

import importlib
import os
import sys
from importlib.machinery import PathFinder

_PREPARATIONS = {"torch._C": "_cuda_stand_in", "torch.distributed.distributed_c10d": "cuda_stand_in.nccl"}
"""Maps a torch module to the emulator module that must be imported before it."""
_COMPLETIONS = {"torch._C": "cuda_stand_in.torch_extension", "torch": "cuda_stand_in.torch_package"}
"""Maps a torch module to the emulator module whose `install` function patches it after the import."""


class _Finder:
    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name in _PREPARATIONS or name in _COMPLETIONS else None
        if spec is None:
            return None
        create, execute = spec.loader.create_module, spec.loader.exec_module

        def create_module(spec):
            if name in _PREPARATIONS:
                importlib.import_module(_PREPARATIONS[name])
            return create(spec)

        def exec_module(module):
            execute(module)
            if name in _COMPLETIONS:
                importlib.import_module(_COMPLETIONS[name]).install(module)

        spec.loader.create_module, spec.loader.exec_module = create_module, exec_module
        return spec


if "STANDIN_GPUS" in os.environ:
    sys.meta_path.insert(0, _Finder())
    sys.modules["triton"] = None  # its kernels need a real GPU, so it counts as not installed
    os.environ["UCX_MODULES"] = "^cuda"  # NIXL's UCX would take the emulator for NVIDIA's driver
