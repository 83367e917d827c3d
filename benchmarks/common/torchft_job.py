"""Real torchft, with time limits that suit the steps of a job."""

import importlib
import os
import socket
import threading
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import TCPStore
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim import SGD, Optimizer

from gosgd.utils.errors import UserError

LOOPBACK = "127.0.0.1"
# torchft 0.2.0 imports a class that later versions of opentelemetry-sdk do not have.
_INSTALL = "pip install torchft==0.2.0 'opentelemetry-sdk==1.39.*'"


def require_torchft(other_option: str) -> None:
    """Raise a `UserError` if torchft cannot be imported. With `other_option` the benchmark does not need it."""
    try:
        importlib.import_module("torchft")
    except ImportError as error:
        raise UserError(f"torchft cannot be imported: {error}\nrun {_INSTALL}, or use {other_option}") from None


def free_port() -> int:
    """Return a port of this host on which nobody listens."""
    with socket.create_server((LOOPBACK, 0)) as probe:
        return int(probe.getsockname()[1])


class TorchftJob(NamedTuple):
    """A job that goes on without one of its workers.

    Attributes:
        port: of the lighthouse, the server that decides who takes part in a step.
        heartbeat_s: silence after which a worker counts as dead.
        longest_step_s: of the slowest worker.
        address: of the lighthouse.
    """

    workers: int
    port: int
    heartbeat_s: float
    longest_step_s: float
    address: str = LOOPBACK

    @property
    def wait_s(self) -> float:
        """Time limit of an all-reduce and of a quorum. With a shorter one than a step, living workers are left out."""
        return self.longest_step_s + self.heartbeat_s

    def serve_lighthouse(self) -> None:
        """Run the server until this process is killed."""
        from torchft.coordination import LighthouseServer

        lighthouse = LighthouseServer(
            bind=f"{self.address}:{self.port}",
            min_replicas=self.workers - 1,
            join_timeout_ms=round(1e3 * self.wait_s),
            heartbeat_timeout_ms=round(1e3 * self.heartbeat_s),
            quorum_tick_ms=20,
        )
        threading.Event().wait()
        lighthouse.shutdown()


class TorchftWorker:
    """One worker. If it is behind the others, it gets the state of one of them.

    Args:
        address: of this worker's host.
        is_async: whether the quorum of a step overlaps its forward pass, which DiLoCo does not allow.
    """

    def __init__(
        self,
        job: TorchftJob,
        rank: int,
        model: nn.Module,
        optimizer: Optimizer,
        address: str = LOOPBACK,
        is_async: bool = True,
    ) -> None:
        from torchft import Manager, ProcessGroupGloo

        def load(state: dict[str, Any]) -> None:
            model.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])

        self.rank = rank
        self._model = model
        self._store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
        self.manager = Manager(
            pg=ProcessGroupGloo(timeout=timedelta(seconds=job.wait_s)),
            load_state_dict=load,
            state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
            min_replica_size=job.workers - 1,
            init_sync=False,  # all workers start with the same weights
            replica_id=f"worker{rank}",
            store_addr=address,
            store_port=self._store.port,
            rank=0,
            world_size=1,
            lighthouse_addr=f"http://{job.address}:{job.port}",
            hostname=address,
            use_async_quorum=is_async,
            heartbeat_interval=timedelta(seconds=job.heartbeat_s / 8),
        )

    def average_gradients(self) -> bool:
        """Average the gradients among the living workers, and return whether the step counts."""
        gradients = [parameter.grad for parameter in self._model.parameters() if parameter.grad is not None]
        mean = parameters_to_vector(gradients)
        self.manager.allreduce(mean).wait()
        vector_to_parameters(mean, gradients)
        return bool(self.manager.should_commit())


def streaming_diloco(
    model: nn.Module,
    fragments: list[nn.Module],
    optimizer: Optimizer,
    options: dict[str, Any],
    address: str,
    bucketize: bool = False,
) -> tuple[TorchftWorker, Any]:
    """Attach torchft's DiLoCo, with the options of our `diloco`.

    Returns:
        The worker, which must stay referenced because it owns a `TCPStore`, and the `DiLoCo` object.
    """
    from torchft.local_sgd import DiLoCo

    job = TorchftJob(dist.get_world_size(), 29510, heartbeat_s=30, longest_step_s=30, address=os.environ["MASTER_ADDR"])
    if dist.get_rank() == 0:
        threading.Thread(target=job.serve_lighthouse, daemon=True).start()
    worker = TorchftWorker(job, dist.get_rank(), model, optimizer, address, is_async=False)
    dist.barrier()  # otherwise three of four would begin without the last
    momentum = options["outer_momentum"]
    outer = [SGD(part.parameters(), options["outer_lr"], momentum, nesterov=momentum > 0) for part in fragments]
    streaming = {"fragment_sync_delay": options["overlap_steps"], "fragment_update_alpha": options["alpha"]}
    diloco = DiLoCo(
        worker.manager, fragments, optimizer, outer, options["tau"], use_bucketization=bucketize, **streaming
    )
    return worker, diloco.__enter__()
