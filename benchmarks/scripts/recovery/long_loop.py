"""An own loop with a tiny model, whose rank 1 kills itself at the steps in its command line, and times its return."""

import json
import os
import resource
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH, BATCHES = 32, 1000


def main(kills: list[int]) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    x = torch.randn(BATCH * BATCHES * dist.get_world_size(), 16)
    data = TensorDataset(x, (x[:, :4] + torch.randn(len(x), 4)).argmax(1))
    sampler: DistributedSampler[int] = DistributedSampler(data)
    loader = DataLoader(data, BATCH, sampler=sampler)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)))
    optimizer = torch.optim.AdamW(model.parameters())
    step, total, began = 0, 0.0, (time.monotonic(), time.process_time())
    while step <= kills[-1]:
        sampler.set_epoch(step)
        for inputs, targets in loader:
            if step in kills and dist.get_rank() == 1:
                _die_or_note_return(step, *began)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()  # type: ignore[no-untyped-call, unused-ignore]
            optimizer.step()
            step, total = step + 1, total + loss.item()
            if step - 1 in kills and dist.get_rank() == 1 and not (path := Path(f"trains-{step - 1}.json")).exists():
                path.write_text(json.dumps({"at": time.monotonic(), "peak_bytes": _peak_bytes()}))
            if step > kills[-1]:
                break


def _die_or_note_return(step: int, began_at: float, began_with_cpu_s: float) -> None:
    if not (death := Path(f"died-{step}.json")).exists():
        death.write_text(json.dumps({"at": time.monotonic(), "peak_bytes": _peak_bytes()}))
        os.kill(os.getpid(), signal.SIGKILL)
    if not (repetition := Path(f"repeated-{step}.json")).exists():
        times = {"seconds": time.monotonic() - began_at, "cpu_s": time.process_time() - began_with_cpu_s}
        repetition.write_text(json.dumps(times))


def _peak_bytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


if __name__ == "__main__":
    main(sorted(map(int, sys.argv[1:])))
