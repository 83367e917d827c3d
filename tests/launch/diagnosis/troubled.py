"""A training script that injects the faults given as `NAME=STEP` arguments, most of them on rank 1.

A test ends a hang by opening its FIFO or by creating the file `NAME.go`. Tests find lines by their one-word comments.
"""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset

RANK = int(os.environ["RANK"])
GIVEN = {name: int(step or 0) for name, _, step in (word.partition("=") for word in sys.argv[1:])}
DEVICE = torch.device("cuda", RANK) if "gpu" in GIVEN else torch.device("cpu")


def is_over(name):
    return os.access(f"{name}.go", os.F_OK)


def has(name, step, rank=1):
    return rank == RANK and GIVEN.get(name) == step


def fifo(name):
    """Return a file whose `open` blocks until a test opens it too."""
    if not Path(name).exists():
        os.mkfifo(name)
    return name


class Samples(Dataset):
    def __len__(self):
        return 2 * (GIVEN.get("steps", 20) - (RANK == 1 and "fewer_batches" in GIVEN))

    def __getitem__(self, index):
        if has("stuck_loader", index / 2):
            os.open(fifo("stuck_loader"), os.O_RDONLY)  # stuck_loader
        if has("segfault_in_loader", index / 2):
            ctypes.string_at(0)  # segfault_in_loader
        if has("slow_data", 0):
            time.sleep(0.05)
        return torch.randn(8), torch.randn(1)


class Net(nn.Sequential):
    def forward(self, inputs):
        if has("slow_model", 0, rank=2):
            time.sleep(0.1)
        return super().forward(inputs)  # model


def evaluate(model, name):
    model.eval()
    while not is_over(name):
        time.sleep(0.02)  # evaluation
    model.train()


if has("stuck_start", 0):
    os.open(fifo("stuck_start"), os.O_RDONLY)  # stuck_start
dist.init_process_group("nccl" if "gpu" in GIVEN else "gloo")  # init
module = Net(nn.Linear(8, 4), nn.Linear(4, 1)).to(DEVICE)
if "gpu" in GIVEN:
    torch.cuda.set_device(DEVICE)
if "fsdp" in GIVEN:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(module)
else:
    model = nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scaler = torch.amp.GradScaler(DEVICE.type, enabled="scaler" in GIVEN)
loader = DataLoader(Samples(), 2, num_workers=int(RANK == 1 and any(name.endswith("loader") for name in GIVEN)))
for step, (inputs, targets) in enumerate(loader):
    inputs, targets = inputs.to(DEVICE), targets.to(DEVICE)
    if has("stuck", step):
        os.open(fifo("stuck"), os.O_RDONLY)  # stuck
    if has("holds_gil", step):
        ctypes.PyDLL(None).open(fifo("holds_gil").encode(), os.O_RDONLY)  # holds_gil
    if has("stopped", step):
        os.kill(os.getpid(), signal.SIGSTOP)
    if has("lone_reduce", step):
        dist.all_reduce(torch.ones(1))  # lone_reduce
    if GIVEN.get("both_receive") == step:
        dist.recv(torch.ones(1), 1 - RANK)  # both_receive
    if has("segfault", step):
        ctypes.string_at(0)  # segfault
    if has("bad_shape", step):
        inputs = inputs[:, :3]
    if has("passing_error", step) and not is_over("passing_error"):
        Path("passing_error.go").touch()
        raise OSError("the file system is busy")
    if has("nan", step) or has("repaired_nan", step):
        targets[0] = float("nan")
    if has("drift", step):
        module[1].bias.data += 1
    if has("early_end", step):
        sys.exit()
    if has("busy_gpu", step) or has("read_from_busy_gpu", step):
        torch.cuda._sleep(6 * 10**9)
    if has("read_from_busy_gpu", step):
        inputs.sum().item()  # read_from_busy_gpu
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), targets)  # forward
    scaler.scale(loss).backward()  # backward
    for parameter in model.parameters() if "repaired_nan" in GIVEN else ():
        parameter.grad.nan_to_num_()
    scaler.step(optimizer)
    scaler.update()
    if "evaluation" in GIVEN and step in (GIVEN["evaluation"], GIVEN["evaluation"] + 2):
        dist.barrier()  # a group's first collective blocks until all ranks have joined it
        # Rank 1 has a pending async all-reduce and waits in the barrier. This is no deadlock, as rank 0 will follow.
        work = dist.all_reduce(torch.ones(1), async_op=True) if RANK == 1 else None
        if RANK == 0:
            evaluate(module, f"evaluation-{step}")  # call_of_evaluation
            work = dist.all_reduce(torch.ones(1), async_op=True)
        dist.barrier()  # after_evaluation
        work.wait()
    if has("fsdp_save", step, rank=0):
        torch.save([one.full_tensor() for one in model.parameters()], "model.pt")  # fsdp_save
    if GIVEN.get("fsdp_save") == step:
        dist.barrier()  # after_fsdp_save
if has("stuck_after_loop", 0, rank=0):
    os.open(fifo("stuck_after_loop"), os.O_RDONLY)  # stuck_after_loop
if has("last_reduce", 0, rank=0):
    dist.all_reduce(torch.ones(1))  # last_reduce
if has("stuck_thread", 0):
    threading.Thread(target=lambda: os.open(fifo("stuck_thread"), os.O_RDONLY)).start()  # stuck_thread
if "fewer_batches" in GIVEN:
    dist.barrier()  # last_barrier
