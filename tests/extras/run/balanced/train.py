"""A custom training loop in float64. Its arguments ("traits"), `KEY` or `KEY=VALUE`, enable features and faults.

memory=N,M      a pass with more than N samples on rank 0, or M on rank 1, raises an out-of-memory error
slow=S          rank 1 takes S seconds per sample, and rank 0 a fifth of that
die=RANK:STEP   that rank is killed once, before its forward pass; `late` kills it after its backward pass,
                and `in=forward` or `in=backward` inside its model
stuck           the restarted rank never reaches its training loop; with `stuck=stops` it shuts the job down
fail=KIND:A,B   gosgd's methods A and B, such as journal.store.Store.write, raise that kind of error from step 5 on
fill=STEP       rank 0 fills the shared memory before this step
wait=STEP       from this step on, steps are slow until all ranks are back
"""

import contextlib
import copy
import errno
import json
import multiprocessing
import os
import pkgutil
import shutil
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

traits = dict(word.partition("=")[::2] for word in sys.argv[1:])
dist.init_process_group()
rank, ranks, notes = dist.get_rank(), dist.get_world_size(), Path(os.environ["NOTES"])
BATCH, EPOCHS, ACCUMULATION = 16, int(traits.get("epochs", 3)), int(traits.get("accumulate", 1))
torch.set_default_dtype(torch.float32 if {"scaler", "hook", "autocast"} & {*traits} else torch.float64)

generator = torch.Generator().manual_seed(0)
features = torch.randn(int(traits.get("rows", 328)), 6, generator=generator)
data = TensorDataset(features, (features[:, :3] + features[:, 3:].tanh()).argmax(1))
sampler = DistributedSampler(data)
multiprocessing.set_start_method("fork", force=True)  # under torchrun, a fork server would run this script again
loader = DataLoader(data, BATCH, sampler=sampler, num_workers=int(traits.get("processes", 0)))


def note(kind, **values):
    with (notes / f"rank-{rank}.jsonl").open("a") as file:
        file.write(json.dumps({"kind": kind, "rank": rank, **values}) + "\n")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 16)
        self.norm = nn.BatchNorm1d(16) if "batch_norm" in traits else nn.Identity()
        self.table = nn.Embedding(4, 16, sparse=True) if "sparse" in traits else None
        self.sometimes = nn.Linear(16, 16) if "unused" in traits else None
        self.last = nn.Linear(16, 3)

    def forward(self, x, step=0):
        if self.training:
            note("forward", step=step, size=len(x))
            if (rank, str(step)) == (0, traits.get("behind")):
                (notes / "has-begun").touch()
            time.sleep(len(x) * float(traits.get("slow", 0)) / (1 if rank == 1 else 5))
            fail_if_asked(step, "forward")
            if len(x) > int(traits.get("memory", "1000,1000").split(",")[rank % 2]):
                raise torch.OutOfMemoryError("out of memory")
        hidden = self.norm(self.first(x)).tanh()
        if traits.get("in") == "backward" and hidden.requires_grad:
            hidden.register_hook(lambda gradient: fail_if_asked(step, "backward"))
        if "dropout" in traits:
            hidden = nn.functional.dropout(hidden, 0.2, self.training)
        if self.table is not None:
            hidden = hidden + self.table(x[:, :4].argmax(1))
        if self.sometimes is not None and step % 3 == 1:
            hidden = self.sometimes(hidden)
        return self.last(hidden)


def loss_of(logits, y):
    if traits.get("loss") != "all_tokens":
        return cross_entropy(logits, y)
    dist.all_reduce(counted := (y > 0).sum())
    return (cross_entropy(logits, y, reduction="none") * (y > 0)).sum() * ranks / counted


def batches():
    if "no_loader" in traits:
        return ((features[one], data.tensors[1][one]) for one in torch.randint(len(data), (10, BATCH)))
    return read_ahead(loader) if "prefetcher" in traits else loader


def read_ahead(source):
    held = []
    for batch in source:
        held.append(batch)
        if len(held) > 2:
            yield held.pop(0)
    yield from held


def fail_if_asked(step, moment):
    for kind, number in (("die", signal.SIGKILL), ("stop", signal.SIGTERM), ("freeze", signal.SIGSTOP)):
        for place in traits.get(kind, "").split(","):
            mark = notes / f"{kind}-{place}"
            if (
                place == f"{rank}:{step}"
                and moment == traits.get("in", "late" if "late" in traits else "")
                and not mark.exists()
            ):
                mark.write_text(str(os.getpid()))
                os.kill(os.getpid(), number)


def stop_behind_rank_0(step):
    """With `behind=STEP`, let rank 1 shut the job down before that step, after rank 0 has already started it."""
    if (rank, str(step)) == (1, traits.get("behind")):
        while not (notes / "has-begun").exists():
            time.sleep(0.05)
        os.kill(int((notes / "pid-0").read_text()), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)


def wait_for_others(step):
    """With `wait=STEP`, slow down from that step until the missing rank is back, however slow the machine is."""
    deadline = time.monotonic() + 1.5
    while step >= int(traits.get("wait", 10**6)) and not (notes / "back").exists() and time.monotonic() < deadline:
        if restarted or any("trains from step" in log.read_text() for log in notes.parent.glob("run-*/logs/**/*.*")):
            return
        time.sleep(0.05)


def fill_shared_memory(step):
    if (rank, str(step)) == (0, traits.get("fill")):
        folder = os.environ["GOSGD_SHM_DIR"]
        with contextlib.suppress(OSError), Path(folder, "filler").open("wb", 0) as file:
            file.write(bytes(shutil.disk_usage(folder).free))


def break_method(path, kind):
    def fail_later(*arguments, **options):
        if globals().get("step", 0) >= 5:
            (notes / f"failed-{path}").touch()
            disk = OSError(errno.ENOSPC, "injected")
            raise {"bug": KeyError("injected"), "disk": disk, "memory": torch.OutOfMemoryError("injected")}[kind]
        return method(*arguments, **options)

    owner, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner if owner.startswith("gosgd") else f"gosgd.extras.run.{owner}")
    method = getattr(owner, name)
    setattr(owner, name, fail_later)


def own_hook(state, bucket):
    dist.all_reduce(bucket.buffer().div_(ranks))
    result = torch.futures.Future()
    result.set_result(bucket.buffer())
    return result


if "fail" in traits:
    kind, paths = traits["fail"].split(":")
    for path in paths.split(","):
        break_method(path, kind)
restarted = any(notes.glob(f"die-{rank}:*")) or "GUEST" in os.environ
if restarted and "stuck" in traits:
    if traits["stuck"]:
        os.kill(int((notes / "pid-0").read_text()), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)
    while not Path("result-0.pt").exists():
        time.sleep(0.05)
(notes / f"pid-{rank}").write_text(str(os.getpid()))
if traits.get("graph") == "compiled":
    torch.compile(Net(), mode="reduce-overhead")
torch.manual_seed(rank)  # DDP broadcasts rank 0's weights, so the seeds may differ
options = {"find_unused_parameters": "unused" in traits, "static_graph": "static" in traits}
model = DistributedDataParallel(Net(), gradient_as_bucket_view="view" in traits, **options)
second = DistributedDataParallel(nn.Linear(3, 3)) if {"two_models", "two_updates"} & {*traits} else nn.Identity()
if hook := traits.get("hook"):
    power = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=3, min_compression_rate=0.1)
    hooks = {"fp16": (None, default_hooks.fp16_compress_hook), "own": (None, own_hook)}
    model.register_comm_hook(*hooks.get(hook, (power, powerSGD_hook.powerSGD_hook)))
parameters = [*model.parameters(), *second.parameters()]
optimizer = torch.optim.SGD(parameters, 0.3) if "sparse" in traits else torch.optim.AdamW(parameters, 0.02)
other_optimizer = torch.optim.SGD(model.parameters(), 0.1)
if "zero" in traits:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=0.02)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, growth_interval=4, enabled="scaler" in traits)
average, shadows = copy.deepcopy(model.module), [one.detach().clone() for one in model.parameters()]

step, losses, evaluations = 0, [], []
with model.join() if "join" in traits else contextlib.nullcontext():
    for epoch in range(EPOCHS - ("join" in traits and rank == 1)):
        sampler.set_epoch(epoch)
        for x, y in batches():
            fail_if_asked(step, "")
            if step == 3 and traits.get("graph") == "captured":
                # Without CUDA, the call fails after gosgd has seen it.
                with contextlib.suppress(TypeError, AttributeError):
                    torch.cuda.CUDAGraph.capture_begin(object())
            stop_behind_rank_0(step)
            wait_for_others(step)
            fill_shared_memory(step)
            updates = (step + 1) % ACCUMULATION == 0
            with contextlib.ExitStack() as contexts:
                for one in (model, second) if not (updates or "always_sync" in traits) else ():
                    contexts.enter_context(getattr(one, "no_sync", contextlib.nullcontext)())
                with torch.autocast("cpu", enabled="autocast" in traits):
                    logits = second(model(x, step)).to(x.dtype)
                if "gather" in traits:
                    dist.all_gather([torch.empty_like(logits) for _ in range(ranks)], logits.detach())
                loss = loss_of(logits, y)
                scaler.scale(loss * (100 if "scaler" in traits else 1)).backward()
            if "two_updates" in traits:
                other_optimizer.step()
                optimizer.zero_grad()
            fail_if_asked(step, "late")
            if "two_updates" in traits:
                second(x[:, :3]).square().mean().backward()
            if "logs" in traits:
                losses.append(loss.item())
                dist.all_reduce(loss.detach().clone())
            step += 1
            if updates:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                scheduler.step()
                with torch.no_grad():
                    for own, one, other in zip(model.parameters(), average.parameters(), shadows, strict=True):
                        one.lerp_(own, 0.05)
                        other.lerp_(own, 0.02)
        if rank == 0 and "join" not in traits:
            loss = cross_entropy(model.module.eval()(features), data.tensors[1]).item()
            evaluations.append(loss)
            print(f"epoch {epoch}: loss {loss:.6f}")
            torch.save(model.module.train().state_dict(), f"epoch-{epoch}.pt")
            if epoch <= int(traits.get("best", -1)):
                torch.save(model.module.state_dict(), "best.pt")

moments = [state["exp_avg"] for state in optimizer.state.values() if "exp_avg" in state and "zero" not in traits]
result = {"model": model.module.state_dict(), "second": second.state_dict(), "moments": moments}
result |= {"average": list(average.parameters()), "shadows": shadows, "rate": scheduler.get_last_lr()}
torch.save(result | {"scale": scaler.get_scale()}, f"result-{rank}.pt")
Path(f"losses-{rank}.json").write_text(json.dumps(losses))
Path(f"evaluations-{rank}.json").write_text(json.dumps(evaluations))
dist.destroy_process_group()
