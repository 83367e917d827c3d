"""NIXL agent of a process: messages to other agents, and one-sided reads of their memory.

NIXL runs over UCX (TCP, RDMA). UCX reads its settings from the environment when the first agent is made; the defaults
set here suit connections that may fail; variables that the user has set are kept.
"""

from __future__ import annotations

import importlib.util
import math
import mmap
import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

_DEFAULTS = {
    "UCX_TCP_CONN_NB": "y",  # otherwise a host that does not answer delays messages to all others for minutes
    "UCX_TCP_USER_TIMEOUT": "10s",  # otherwise the kernel tries for 15 minutes
    "UCX_TCP_KEEPIDLE": "5s",
    "UCX_TCP_KEEPINTVL": "2s",
    "UCX_TCP_KEEPCNT": "3",
    "UCX_TCP_RX_SEG_SIZE": "256k",  # fewer and larger segments: a sixth less work for a vector
    "UCX_TCP_SENDV_THRESH": "2k",
    "UCX_PROTO_EMULATION_ENABLE": "y",  # reads over TCP are emulated, which later versions of NIXL turn off
    "UCX_LOG_LEVEL": "fatal",  # UCX would report every attempt to connect to a host that is down
    "NIXL_LOG_LEVEL": "FATAL",
}

IN_HOST = -1
"""Device number of host memory, as torch gives it."""
_DEVICES = Path("/sys/class/infiniband")


class LinkError(Exception):
    """The other agent cannot be reached, or a request to it failed."""


def rdma(devices: Path = _DEVICES) -> bool:
    """Whether an RDMA device of this host is up; only such a device reads a GPU's memory without the processor."""
    try:
        return any("ACTIVE" in state.read_text() for state in devices.glob("*/ports/*/state"))
    except OSError:
        return False


def check_installed() -> None:
    """Refuse a job on several hosts without nixl.

    Raises:
        UserError: nixl is not installed.
    """
    if importlib.util.find_spec("nixl") is None:
        raise UserError(
            "jobs that span several hosts or torchrun commands need nixl, a communication library that is not"
            " installed;"
            f" {install_command('cluster')}"
        )


def _api() -> Any:
    check_installed()
    try:
        import nixl._api
    except ImportError as error:  # nixl has a part for each version of CUDA and loads the one for torch's
        raise UserError(
            f"nixl cannot be imported ({error}); install a build for torch's CUDA {torch.version.cuda}: pip install"
            " 'nixl[cu12,cu13]'"
        ) from error
    return nixl._api


def use_only(interface: str) -> None:
    """Let the agents of this process listen and send on one network interface, unless the user has chosen devices."""
    os.environ.setdefault("UCX_NET_DEVICES", interface)
    os.environ.setdefault("UCX_TCP_BRIDGE_ENABLE", "y")  # UCX would refuse the interface if it is a bridge
    # UCX takes containers of one machine for one host, even if they share no memory.
    os.environ.setdefault("UCX_TLS", "^sm")


def whole_pages(*shape: int, dtype: torch.dtype) -> Tensor:
    """A tensor in memory pages of its own: registered pages are locked, and a page must not be locked twice."""
    size = math.prod(shape) * dtype.itemsize
    return torch.frombuffer(mmap.mmap(-1, size), dtype=dtype).view(shape)


class Agent:
    """The NIXL agent of this process. It makes progress only while its methods are called, by one thread at a time.

    All methods that reach another agent raise LinkError if that fails.

    Args:
        name: unique in the job.
        device: the GPU whose memory is registered, if any.
    """

    def __init__(self, name: str, device: torch.device | None = None) -> None:
        self._device = device
        for variable, value in _DEFAULTS.items():
            os.environ.setdefault(variable, value)
        api = _api()
        self.bind_thread()
        # NIXL's own progress thread never sleeps and would take a core from training.
        self._agent: Any = api.nixl_agent(name, api.nixl_agent_config(enable_prog_thread=False, backends=["UCX"]))

    def bind_thread(self) -> None:
        """Select the GPU in the calling thread: the CUDA driver keeps the choice per thread."""
        if self._device is not None and self._device.type != "cpu":
            Driver(self._device).bind()

    def _call(self, name: str, *arguments: Any) -> Any:
        try:
            return getattr(self._agent, name)(*arguments)
        except Exception as error:
            raise LinkError(repr(error)) from error

    def register(self, *tensors: Tensor) -> None:
        """Let other agents read these tensors, and this agent read into them."""
        self._call("register_memory", list(tensors))

    def metadata(self) -> bytes:
        """What another agent needs to connect to this one and to read its registered memory."""
        return bytes(self._agent.get_agent_metadata())

    def connect(self, metadata: bytes) -> str:
        """Connect to another agent, or update its metadata; returns its name."""
        name = self._call("add_remote_agent", metadata)
        return name.decode() if isinstance(name, bytes) else str(name)

    def disconnect(self, name: str) -> None:
        """Close the connection to another agent."""
        self._call("remove_remote_agent", name)

    def send(self, name: str, message: bytes) -> None:
        """Send a message; a broken connection may be noticed only later."""
        self._call("send_notif", name, message)

    def messages(self) -> list[bytes]:
        """Messages that have arrived since the last call."""
        return [message for messages in self._call("get_new_notifs").values() for message in messages]

    def read(self, name: str, destination: Tensor, address: int, size: int, device: int = IN_HOST) -> Any:
        """Begin to copy `size` bytes of another agent's memory to the beginning of a tensor; returns a handle.

        Args:
            device: number of the other agent's GPU that the address belongs to, or IN_HOST.
        """
        local = self._describe(destination.data_ptr(), size, destination.get_device())
        remote = self._describe(address, size, device)
        handle = self._call("initialize_xfer", "READ", local, remote, name, b"")
        self._call("transfer", handle)
        return handle

    def _describe(self, address: int, size: int, device: int) -> Any:
        kind = "DRAM" if device == IN_HOST else "VRAM"
        return self._call("get_xfer_descs", [(address, size, max(0, device))], kind)

    def finished(self, handle: Any) -> bool:
        """Whether a copy has ended."""
        state = self._call("check_xfer_state", handle)
        if state not in ("PROC", "DONE"):
            raise LinkError(f"a read ended as {state}")
        return bool(state == "DONE")

    def release(self, handle: Any) -> None:
        """Free a handle that `read` gave."""
        self._call("release_xfer_handle", handle)

    def close(self) -> None:
        """Destroy the agent and its threads."""
        self._agent = None
