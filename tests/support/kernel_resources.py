"""Compiles the Triton codecs for a GPU that this machine need not have, and reads the resources that they use."""

import re
import subprocess
import tempfile
from types import SimpleNamespace

import triton
from triton.backends.compiler import GPUTarget

from gosgd.gossip.compression.fused import selection
from gosgd.gossip.compression.fused.kernel import Kernel


def compile_instead_of_launching(capability, patch):
    """Give CPU tensors the Triton codecs. Return a set that gets each kernel that Triton chooses for a launch."""
    compiled = set()
    driver = SimpleNamespace(
        get_current_device=lambda: capability,  # Triton keeps a target and its kernels for each device
        get_current_stream=lambda device: 0,
        get_current_target=lambda: GPUTarget("cuda", capability, 32),
    )

    def warm_up(kernel, programs, *arguments):
        compiled.add(kernel.function.warmup(*arguments, grid=(programs,), **kernel.options))

    patch.setattr(triton.runtime.driver, "_active", driver)
    patch.setattr(Kernel, "__call__", warm_up)
    patch.setattr(selection, "_is_supported", lambda vector: True)
    patch.setattr(selection, "_compile", selection._compile.__wrapped__)
    return compiled


def resources(kernel):
    """Return counts such as REG, and STACK and LOCAL, which hold spilled registers."""
    with tempfile.NamedTemporaryFile() as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
    return {name: int(count) for name, count in re.findall(r"([A-Z]+):(\d+)", usage)}
