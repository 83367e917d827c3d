"""Calls every torch.distributed function that gloo supports, and writes each rank's results to `results-RANK.json`.

The first argument, `step` or `epoch`, makes the calls inside a training step or after the epoch. The other arguments
name the operations (default: all). `DEATH=RANK:before` kills that rank once before each operation, and
`DEATH=RANK:during` kills it while it waits in the operation.
"""

import json
import os
import signal
import sys
import threading
import time
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.checkpoint as dcp
import torch.distributed.nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

warnings.simplefilter("ignore")
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
following, preceding, last = (rank + 1) % size, (rank - 1) % size, size - 1
ends = dist.new_group([0, last])
OPERATIONS = {}


def operation(function):
    OPERATIONS[function.__name__] = function


def mine(length=6):
    """Return this rank's input: random floats, whose sum depends on the order of summation."""
    return torch.randn(length, generator=torch.Generator().manual_seed(rank))


def empty(length=6):
    return [torch.zeros(length) for _ in range(size)]


@operation
def all_reduce():
    dist.all_reduce(value := mine(500))
    return value


@operation
def all_reduce_with_other_operators():
    values = []
    for name in ("AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"):
        values.append((100 * mine()).long() if name.startswith("B") else mine())
        dist.all_reduce(values[-1], getattr(dist.ReduceOp, name))
    return values


@operation
def all_reduce_of_other_tensors():
    values = [torch.complex(mine(), mine()), mine().bfloat16(), mine().relu().to_sparse()]
    for value in values:
        dist.all_reduce(value)
    return [torch.view_as_real(values[0]), values[1], values[2].to_dense()]


@operation
def asynchronous_all_reduces():
    values = [mine(), 2 * mine()]
    first, second = (dist.all_reduce(value, async_op=True) for value in values)
    results = second.get_future().wait()
    while not first.is_completed():
        time.sleep(0.001)
    return [*values, *results]


@operation
def all_reduce_coalesced():
    dist.all_reduce_coalesced(values := [mine(), mine(3)])
    return values


@operation
def reduce():
    dist.reduce(value := mine(), last)
    return value if rank == last else None


@operation
def broadcast():
    dist.broadcast(value := mine(), last)
    return value


@operation
def broadcast_object_list():
    dist.broadcast_object_list(objects := ["text" * rank, rank], last)
    return objects


@operation
def all_gather():
    dist.all_gather(values := empty(), mine())
    return values


@operation
def all_gather_into_tensor():
    dist.all_gather_into_tensor(value := torch.zeros(6 * size), mine())
    return value


@operation
def all_gather_coalesced():
    dist.all_gather_coalesced(values := [[torch.zeros(6), torch.zeros(3)] for _ in range(size)], [mine(), mine(3)])
    return values


@operation
def all_gather_object():
    dist.all_gather_object(objects := [None] * size, "text" * rank)
    return objects


@operation
def all_gather_with_gradients():
    value = mine().requires_grad_()
    (torch.cat(dist.nn.all_gather(value)) * (rank + 1)).sum().backward()
    return value.grad


@operation
def gather():
    dist.gather(mine(), values := empty() if rank == last else None, last)
    return values


@operation
def gather_single():
    """Cover `gather_single`, which torch has since 2.14 but not for gloo. gosgd's process group always provides it."""
    whole, options = torch.zeros(6 * size if rank == last else 0), dist.GatherOptions()
    options.rootRank = last
    if "GOSGD_JOB" not in os.environ:
        dist.gather(mine(), list(whole.chunk(size)) if rank == last else None, last)
    elif hasattr(dist, "gather_single"):
        dist.gather_single(mine(), whole, last)
    else:
        dist.group.WORLD.gather_single(whole, mine(), options).wait()
    return whole


@operation
def gather_object():
    dist.gather_object("text" * rank, objects := [None] * size if rank == 0 else None, 0)
    return objects


@operation
def scatter():
    dist.scatter(value := torch.zeros(6), [mine() + part for part in range(size)] if rank == 0 else None, 0)
    return value


@operation
def scatter_object_list():
    dist.scatter_object_list(objects := [None], ["text" * part for part in range(size)], last)
    return objects


@operation
def reduce_scatter():
    dist.reduce_scatter(value := torch.zeros(6), [mine() + part for part in range(size)])
    return value


@operation
def reduce_scatter_tensor():
    dist.reduce_scatter_tensor(value := torch.zeros(2), mine(2 * size))
    return value


@operation
def all_to_all():
    if torch.__version__ < "2.11":  # gloo in these versions only has all_to_all_single
        return None
    dist.all_to_all(values := empty(), [mine() + part for part in range(size)])
    return values


@operation
def all_to_all_single():
    sent = [part + 1 for part in range(size)]
    dist.all_to_all_single(value := torch.zeros(size * (rank + 1)), mine(sum(sent)), [rank + 1] * size, sent)
    return value


@operation
def send_and_recv():
    value = mine()
    if rank == 0:
        dist.send(value, last, tag=7)
    elif rank == last:
        dist.recv(value, 0, tag=7)
    return value


@operation
def send_object_list():
    objects = [rank]
    if rank == last:
        dist.send_object_list(objects, 0)
    elif rank == 0:
        dist.recv_object_list(objects, last)
    return objects


@operation
def batch_isend_irecv():
    value = torch.zeros(6)
    ring = [dist.P2POp(dist.isend, mine(), following), dist.P2POp(dist.irecv, value, preceding)]
    for work in dist.batch_isend_irecv(ring):
        work.wait()
    return value


@operation
def barriers():
    Path(f"arrived-{rank}").touch()
    dist.barrier()
    arrived = len(list(Path().glob("arrived-*")))
    dist.monitored_barrier()
    return arrived


@operation
def recv_from_any_rank():
    if rank:
        return dist.send(mine(), 0)
    return sorted((dist.recv(value), value.tolist()) for value in empty()[1:])


@operation
def subgroups():
    values = [mine(), mine()]
    if rank in (0, last):
        dist.all_gather(values, mine(), ends)
    dist.all_reduce(values[0], group=dist.new_subgroups(1)[0])
    return values


@operation
def functional_collectives():
    world = dist.group.WORLD
    return [
        functional.all_gather_tensor(mine(), 0, world) + 0,
        functional.reduce_scatter_tensor(mine(), "sum", 0, world) + 0,
        functional.all_to_all_single(mine(), None, None, world) + 0,
    ]


@operation
def checkpoints():
    state = {"shared": torch.arange(9.0), f"rank {rank}": mine()}
    dcp.save(state, checkpoint_id="first")
    dcp.async_save(state, checkpoint_id="second").result()
    loaded = {"shared": torch.zeros(9), **{f"rank {other}": torch.zeros(6) for other in range(size)}}
    found = []
    for folder in ("first", "second"):
        dcp.load(loaded, checkpoint_id=folder)
        found.append([value.clone() for value in loaded.values()])
    return found


@operation
def compiled():
    @torch.compile(backend="aot_eager", fullgraph=True)
    def communicate(value):
        parts, whole, part, total = empty(), value.new_empty(6 * size), value.new_empty(6 // size), value * 1
        dist.all_gather(parts, value)
        dist.all_gather_into_tensor(whole, value)
        dist.reduce_scatter_tensor(part, value)
        dist.all_reduce(total)
        return [*parts, whole, part, total]

    return communicate(mine())


def die_once(name):
    victim, _, when = os.environ.get("DEATH", "").partition(":")
    if not when or Path(f"died-{name}").exists():
        return None
    if rank != int(victim):
        while not Path(f"died-{name}").exists():
            time.sleep(0.005)
        return None

    def die():
        Path(f"died-{name}").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    timer = threading.Timer(0.1 if when == "during" else 0, die)
    timer.start()
    return timer if when == "during" else timer.join()


def communicate():
    for name in sys.argv[2:] or OPERATIONS:
        timer = die_once(name)
        results[name] = OPERATIONS[name]()
        if timer is not None:  # the operation did not block this rank, so wait here to be killed
            timer.join()


results = {}
model = DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
rows = torch.ones(6 * size, 1)
for step, x in enumerate(DataLoader(rows, sampler=DistributedSampler(rows))):
    model(x).sum().backward()
    if sys.argv[1] == "step":
        dist.all_gather(empty(), mine())  # an all-gather in the step forces all ranks to take equal steps
        dist.all_reduce(large := torch.full((2**20,), float(step)))  # later all-reduces reuse this one's buffer
        assert large.eq(step * size).all() or os.environ.get("DEATH")
        if step == 3:
            communicate()
    optimizer.step()
if sys.argv[1] == "epoch":
    communicate()
dist.all_gather(empty(), mine())
Path(f"results-{rank}.json").write_text(json.dumps(results, default=torch.Tensor.tolist))
dist.destroy_process_group()
