"""Wrapper around NIXL, NVIDIA's transfer library, which sends notifications and reads remote memory directly.

NIXL runs over UCX (TCP or RDMA), which reads its environment variables when the first agent is created. The defaults
below are tuned for unreliable connections, and never override variables set by the user.
"""

import ctypes
import importlib.util
import math
import mmap
import os
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.library_interfaces import UCX, device_of, setting
from gosgd.gossip.communication.network import LOOPBACK, interface_of
from gosgd.gossip.communication.transports.cuda_driver import Driver
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

_ENV_DEFAULTS = {
    "UCX_TCP_CONN_NB": "y",  # otherwise one unresponsive host blocks messages to all hosts for minutes
    "UCX_TCP_USER_TIMEOUT": "10s",  # otherwise the kernel retransmits for 15 minutes
    "UCX_TCP_KEEPIDLE": "5s",
    "UCX_TCP_KEEPINTVL": "2s",
    "UCX_TCP_KEEPCNT": "3",
    "UCX_TCP_RX_SEG_SIZE": "256k",  # larger segments cut the CPU cost of a transfer by a sixth
    "UCX_TCP_SENDV_THRESH": "2k",
    "UCX_TCP_BRIDGE_ENABLE": "y",  # otherwise UCX rejects the job's interface if it is a bridge
    "UCX_TLS": "^sm",  # UCX would pick shared memory even between containers that share none
    "UCX_PROTO_EMULATION_ENABLE": "y",  # one-sided reads over TCP need emulation, which newer NIXL versions disable
    "UCX_LOG_LEVEL": "fatal",  # UCX would report every attempt to connect to a host that is down
    "NIXL_LOG_LEVEL": "FATAL",
}

HOST_DEVICE_INDEX = -1
"""Device index of host memory, as returned by `Tensor.get_device`."""
_RDMA_DEVICES_DIR = Path("/sys/class/infiniband")


class LinkError(Exception):
    """The other agent cannot be reached, or a request to it failed."""


def rdma_ports(devices: Path = _RDMA_DEVICES_DIR) -> list[str]:
    """Return this host's active RDMA ports under the names that UCX gives them, such as mlx5_0:1."""
    try:
        ports = [state.parent for state in sorted(devices.glob("*/ports/*/state")) if "ACTIVE" in state.read_text()]
    except OSError:
        return []
    return [f"{port.parents[1].name}:{port.name}" for port in ports]


def has_rdma(devices: Path = _RDMA_DEVICES_DIR) -> bool:
    """Return whether this host has an active RDMA device, which is needed to read GPU memory without the CPU."""
    return bool(rdma_ports(devices))


def check_installed() -> None:
    """Raise `UserError` if nixl, which multi-host jobs require, is not installed."""
    if importlib.util.find_spec("nixl") is None:
        raise UserError(
            "jobs that span several hosts or torchrun commands need nixl, a communication library that is not"
            f" installed; {install_command('cluster')}"
            + (" with Python 3.14, as nixl has no build for a later one" if sys.version_info >= (3, 15) else "")
        )


def _import_nixl_api() -> Any:
    check_installed()
    try:
        import nixl._api
    except ImportError as error:  # nixl imports a separate package that must match torch's CUDA version
        raise UserError(
            f"nixl cannot be imported ({error}); install a build for torch's CUDA {torch.version.cuda}: pip install"
            " 'nixl[cu12,cu13]'"
        ) from error
    return nixl._api


def _select_devices(address: str, use_rdma: bool) -> None:
    """Restrict UCX to the interface of `address` and perhaps the RDMA ports, unless the user has listed devices."""
    # With its default, "all", UCX would also listen on every other IP interface.
    if (selected := setting(UCX)) in ("", "all"):
        ports = rdma_ports() if use_rdma or selected else []
        selected = ",".join([device_of(interface_of(address)), *ports])
    os.environ[UCX] = selected


def page_aligned_tensor(*shape: int, dtype: torch.dtype) -> Tensor:
    """Allocate a tensor on dedicated pages, because registration pins pages and a page must not be pinned twice."""
    size = math.prod(shape) * dtype.itemsize
    return torch.frombuffer(mmap.mmap(-1, size), dtype=dtype).view(shape)


class Agent:
    """This process's NIXL agent. It is not thread-safe, and transfers progress only while its methods are called.

    Methods that contact a remote agent raise `LinkError` on failure.

    Args:
        name: agent name, which must be unique within the job.
        device: the GPU whose memory is registered, if any.
        address: the IP address on whose interface the agent listens.
        use_rdma: whether to use this host's RDMA ports too, which requires all hosts to be on one fabric.
    """

    def __init__(
        self, name: str, device: torch.device | None = None, address: str = LOOPBACK, use_rdma: bool = True
    ) -> None:
        self._device = device
        _select_devices(address, use_rdma)
        for env_name, value in _ENV_DEFAULTS.items():
            os.environ.setdefault(env_name, value)
        api = _import_nixl_api()
        self.bind_thread()
        # NIXL's own progress thread never sleeps and would take a core from training.
        config = api.nixl_agent_config(enable_prog_thread=False, backends=["UCX"])
        self._server: Any = api.nixl_agent(name, config)
        # Two agents share one TCP connection, on which a read request waits behind the data that the other side is
        # reading. That halves the throughput, so requests and messages leave through a second agent. RDMA does not need
        # it, but an active port does not mean that UCX can use it, or that the peer has one.
        self._client: Any = api.nixl_agent(f"{name}/client", config)

    def bind_thread(self) -> None:
        """Bind the GPU's context to the calling thread, because the current CUDA context is thread-local."""
        if self._device is not None and self._device.type != "cpu":
            Driver(self._device).bind()

    def _call(self, name: str, *arguments: Any, agent: Any = None) -> Any:
        try:
            return getattr(agent or self._client, name)(*arguments)
        except Exception as error:
            raise LinkError(repr(error)) from error

    def _call_both(self, name: str, *arguments: Any) -> Any:
        self._call(name, *arguments)
        return self._call(name, *arguments, agent=self._server)

    def register(self, *tensors: Tensor) -> None:
        """Register tensors with NIXL, so that they can be the source or destination of a remote read."""
        self._call_both("register_memory", list(tensors))

    def metadata(self) -> bytes:
        """Return the metadata that remote agents need to connect to this agent and read its registered memory."""
        return bytes(self._server.get_agent_metadata())

    def connect(self, metadata: bytes) -> str:
        """Connect to another agent, or update its metadata; returns its name."""
        name = self._call("add_remote_agent", metadata)
        return name.decode() if isinstance(name, bytes) else str(name)

    def disconnect(self, name: str) -> None:
        self._call("remove_remote_agent", name)

    def send(self, name: str, message: bytes) -> None:
        """Send a message; a broken connection may be noticed only later."""
        self._call("send_notif", name, message)

    def messages(self) -> list[bytes]:
        """Return the messages received since the last call, and serve the reads of remote agents."""
        return [message for messages in self._call_both("get_new_notifs").values() for message in messages]

    def read(self, name: str, destination: Tensor, address: int, size: int, device: int = HOST_DEVICE_INDEX) -> Any:
        """Start reading `size` bytes of a remote agent's memory into `destination`, and return the transfer handle.

        Args:
            device: index of the remote GPU that `address` points into, or `HOST_DEVICE_INDEX` for host memory.
        """
        local_region = self._memory_descriptor(destination.data_ptr(), size, destination.get_device())
        remote_region = self._memory_descriptor(address, size, device)
        handle = self._call("initialize_xfer", "READ", local_region, remote_region, name, b"")
        self._call("transfer", handle)
        return handle

    def _memory_descriptor(self, address: int, size: int, device: int) -> Any:
        memory_type = "DRAM" if device == HOST_DEVICE_INDEX else "VRAM"
        return self._call("get_xfer_descs", [(address, size, max(0, device))], memory_type)

    def finished(self, handle: Any) -> bool:
        state = self._call("check_xfer_state", handle)
        if state not in ("PROC", "DONE"):
            raise LinkError(f"a read ended as {state}")
        return bool(state == "DONE")

    def release(self, handle: Any) -> None:
        self._call("release_xfer_handle", handle)

    def keep_until_exit(self) -> None:
        """Never destroy the serving agent. UCX crashes in its destructor if replies to reads are still queued."""
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._server))  # a Python reference would end with the interpreter

    def close(self) -> None:
        """Drop the references to the NIXL agents, which destroys them and their threads."""
        self._client = self._server = None
