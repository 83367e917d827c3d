"""The memory fence is a no-op on x86. Elsewhere it uses libatomic, or fails with a clear error."""

import ctypes.util

import pytest

from gosgd.gossip.communication.membership import memory_fence


@pytest.mark.parametrize("machine", ["x86_64", "AMD64", "i686"])
def test_x86_needs_no_library(machine):
    memory_fence.load(machine, library="/nowhere/libatomic.so")()


@pytest.mark.parametrize(
    "library", ["/nowhere/libatomic.so", ctypes.util.find_library("m") or "libm.so.6"], ids=["missing", "another"]
)
def test_arm_without_libatomic_raises_with_install_hint(library):
    with pytest.raises(ValueError, match=r"got processor 'aarch64' without a usable libatomic .*; install libatomic1"):
        memory_fence.load("aarch64", library)


@pytest.mark.skipif(not ctypes.util.find_library("atomic"), reason="libatomic is not installed")
def test_arm_fence_uses_libatomic_and_is_cached():
    assert memory_fence.load("aarch64")() is None
    assert memory_fence.load("aarch64") is memory_fence.load("aarch64"), "and looked for once"


def test_fence_loads_on_current_platform():
    assert memory_fence.load()() is None
