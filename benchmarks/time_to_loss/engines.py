"""The engines that are compared. Each is a context in which an ordinary training loop runs.

The place of a worker is in the environment variables that torchrun would set.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket, TCPStore  # type: ignore[attr-defined, unused-ignore]
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Optimizer

import gosgd
from benchmarks.time_to_loss.padding import Padding
from benchmarks.time_to_loss.trial import WORKERS, Trial

OWN_ADDRESS = "BENCHMARK_OWN_ADDRESS"
"""Environment variable with the address at which the other workers reach this one."""
_TIMEOUT = timedelta(seconds=60)


class Engine(NamedTuple):
    """What the training loop needs of an engine.

    Attributes:
        module: is called for the forward pass.
        progress: returns the completed fraction of the schedule.
        finishes_gradient: whether the engine calls `Padding.finish_gradient`, because it communicates in `backward`.
        exchange: of a gossip worker.
    """

    module: nn.Module
    progress: Callable[[], float]
    finishes_gradient: bool = False
    exchange: gosgd.Exchange | None = None


def why_no_torchft() -> str:
    """Return why torchft cannot be imported, or an empty string if it can."""
    try:
        importlib.import_module("torchft")
    except ImportError as error:
        return str(error)
    return ""


@contextmanager
def _process_group() -> Iterator[None]:
    dist.init_process_group("gloo", timeout=_TIMEOUT)
    yield
    dist.barrier()
    dist.destroy_process_group()


@contextmanager
def _ddp(trial: Trial, model: nn.Module, optimizer: Optimizer, padding: Padding) -> Iterator[Engine]:
    def reduce_after_padding(group: Any, bucket: Any) -> Any:
        if bucket.is_last():
            padding.finish_gradient()
        return allreduce_hook(group, bucket)

    # DDP checks the annotations of a hook, and does not accept strings.
    reduce_after_padding.__annotations__ = {"bucket": GradBucket, "return": torch.futures.Future[Tensor]}
    with _process_group():
        module = DistributedDataParallel(model, gradient_as_bucket_view=True)
        module.register_comm_hook(None, reduce_after_padding)
        dist.barrier()
        yield Engine(module, lambda: padding.steps / trial.steps, finishes_gradient=True)


@contextmanager
def _averager(trial: Trial, model: nn.Module, optimizer: Optimizer, padding: Padding) -> Iterator[Engine]:
    with _process_group():
        averager = PeriodicModelAverager(period=trial.options["period"])
        averager.step = 1  # otherwise the first average follows the first step, and not the first period
        optimizer.register_step_post_hook(lambda *_: averager.average_parameters(model.parameters()))
        dist.barrier()
        yield Engine(model, lambda: padding.steps / trial.steps)


@contextmanager
def _diloco(trial: Trial, model: nn.Module, optimizer: Optimizer, padding: Padding) -> Iterator[Engine]:
    # torchft is optional.
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    address = os.environ[OWN_ADDRESS]
    options = trial.options
    with _process_group():  # only to announce the lighthouse and to begin together
        ports = [""]
        if dist.get_rank() == 0:
            lighthouse = LighthouseServer(bind=f"{address}:0", min_replicas=WORKERS)
            ports = [lighthouse.address().rpartition(":")[2]]
        dist.broadcast_object_list(ports)
        store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(timeout=_TIMEOUT),
            load_state_dict=model.load_state_dict,
            state_dict=model.state_dict,
            min_replica_size=WORKERS,
            use_async_quorum=False,
            init_sync=False,  # all workers start with the same weights
            replica_id=f"worker{dist.get_rank()}",
            store_addr=address,
            store_port=store.port,
            rank=0,
            world_size=1,
            lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{ports[0]}",
            hostname=address,
        )
        outer = SGD(model.parameters(), lr=options["outer_lr"], momentum=options["outer_momentum"], nesterov=True)
        with DiLoCo(manager, [model], optimizer, outer, options["period"], pin_memory=False, use_bucketization=True):
            manager.start_quorum()  # connects the workers, which the other engines also do before the first step
            dist.barrier()
            yield Engine(model, lambda: padding.steps / trial.steps)
        dist.barrier()
        manager.shutdown(wait=False)


@contextmanager
def _gosgd(trial: Trial, model: nn.Module, optimizer: Optimizer, padding: Padding) -> Iterator[Engine]:
    with gosgd.attach(model, optimizer, seed=trial.seed, **trial.options) as exchange:
        exchange.start()
        yield Engine(model, lambda: exchange.progress(WORKERS * trial.steps), exchange=exchange)


def open_engine(
    trial: Trial, model: nn.Module, optimizer: Optimizer, padding: Padding
) -> AbstractContextManager[Engine]:
    """Return the context of the trial's engine. It is entered when all workers are ready for their first step."""
    engines = {"ddp": _ddp, "averager": _averager, "diloco": _diloco, "gosgd": _gosgd}
    return engines[trial.engine](trial, model, optimizer, padding)
