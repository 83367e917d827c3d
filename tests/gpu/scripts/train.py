"""A DDP script for GPUs. Its arguments ("traits"), `KEY` or `KEY=VALUE`, enable features and faults.

view, unused, accumulate, hook   options of DDP and of the loop
rows=N                           batch size, so that activations take much of the memory; omits the gradient hook
limit=BYTES                      GPU memory limit for torch's allocator
die=RANK, stop=RANK              that rank gets SIGKILL in a backward pass, or SIGTERM, once
frees                            each backward pass waits for the device, as cudaFree does
spike=BYTES                      a late backward pass needs this much more memory
logs                             each step all-reduces its loss
fails=RANK                       that rank raises a CUDA error once; all ranks log their gossip message buffers
gathers=BYTES                    a step gathers and reduces tensors of this size
"""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import problem
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

FAULT_STEP, SPIKE_STEP = 5, 8

traits = dict(word.partition("=")[::2] for word in sys.argv[1:])
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl")
rank, size = dist.get_rank(), dist.get_world_size()
if "limit" in traits:
    torch.cuda.set_per_process_memory_fraction(int(traits["limit"]) / torch.cuda.mem_get_info()[1])


def mark(text):
    """Write a marker line to the CUDA emulator's log."""
    if "STANDIN_LOG" in os.environ:
        with Path(os.environ["STANDIN_LOG"]).open("a") as log:
            print(os.getpid(), "script", device.index, text, "", sep="\t", file=log)


def signal_once(trait, number):
    if traits.get(trait) == str(rank) and step == FAULT_STEP and not Path(trait).exists():
        Path(trait).touch()
        os.kill(os.getpid(), number)


def in_backward():
    if "spike" in traits and step == SPIKE_STEP:
        torch.empty(int(traits["spike"]), dtype=torch.uint8, device=device)
    if "frees" in traits:
        torch.cuda.synchronize()


def note_slots_and_fail_once():
    exchange = sys.modules["gosgd.extras.run.process"].current_process().strategy.trainings.exchange
    if exchange.status.process_steps > 1:
        mark(f"{exchange.transport.slots()} slots in {exchange.transport.describe_slots(exchange.flat.vector.device)}")
    if step == FAULT_STEP and traits["fails"] == str(rank) and not Path("failed").exists():
        Path("failed").touch()
        raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB")
    dist.broadcast(torch.zeros(1, device=device), int(traits["fails"]))  # makes the others wait for that rank's restart


def gather_and_reduce(length):
    own, whole = torch.full((length,), rank + 1.0, device=device), torch.empty(length * size, device=device)
    dist.all_gather_into_tensor(whole, own)
    dist.all_reduce(own)
    dist.reduce(whole, 0)
    parts = list(own[: size * 2].view(size, 2)) if rank == 0 else None
    time.sleep(0.1 * (rank == 0))  # makes the other ranks wait in a gather that gives them no output
    dist.gather(torch.full((2,), -rank, dtype=own.dtype, device=device), parts)
    return [own[: 2 * size + 1].tolist(), whole[::length].tolist()]


options = {"gradient_as_bucket_view": "view" in traits, "find_unused_parameters": "unused" in traits}
model = DistributedDataParallel(problem.new_model(device), [device], bucket_cap_mb=0.5, **options)
if "hook" in traits:
    model.register_comm_hook(None, allreduce_hook)
optimizer = problem.new_optimizer(model)
mark("has a model")

parts, gathered = 2 if "accumulate" in traits else 1, None
of_pass = {"rows": int(traits["rows"])} if "rows" in traits else {"in_backward": in_backward}
if "rows" in traits:
    model.module.last.register_forward_hook(lambda module, inputs, output: mark(f"{len(output)} rows"))
for step in range(problem.STEPS):
    mark(f"step {step}")
    signal_once("stop", signal.SIGTERM)
    for part in range(parts):
        with model.no_sync() if part < parts - 1 else contextlib.nullcontext():
            skips_layer = "unused" in traits and (step + rank) % 2 == 0
            loss = problem.loss_of(model, device, step, rank, part, skips_layer=skips_layer, **of_pass)
            signal_once("die", signal.SIGKILL)
            if "rows" in traits:
                in_backward()
            loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if "fails" in traits:
        note_slots_and_fail_once()
    if "logs" in traits:
        dist.all_reduce(loss.detach(), dist.ReduceOp.AVG)
    if "gathers" in traits and step == FAULT_STEP:
        gathered = gather_and_reduce(int(traits["gathers"]) // 4)

peak = torch.cuda.max_memory_reserved()
weights = {name: tensor.cpu() for name, tensor in model.module.state_dict().items()}
torch.save({"weights": weights, "peak": peak, "gathered": gathered}, f"result-{rank}.pt")
dist.destroy_process_group()
