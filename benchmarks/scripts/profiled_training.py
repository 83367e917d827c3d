"""A script for `gosgd run` that measures the time of its diagnosis. The arguments are the steps and their sleep."""

import cProfile
import json
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

_FILES = ("/extras/run/health/", "/launch/diagnosis/", "/launcher/script_reporter.py")
_PASSES_ON = "_while_waiting"
"""It runs only while a rank has nothing else to do, and its time includes that of the waits themselves."""
_LAYERS, _WIDTH, _BATCH = 12, 128, 16


def _is_diagnosis(code: Any) -> bool:
    return any(file in getattr(code, "co_filename", "") for file in _FILES) and code.co_name != _PASSES_ON


def _reporter_s() -> float:
    (thread,) = [one for one in threading.enumerate() if one.name == "gosgd-reporter"]
    return time.clock_gettime(time.pthread_getcpuclockid(thread.ident or 0))


def train(steps: int, step_s: float) -> None:
    """Train, and write the figures of this rank."""
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*(nn.Linear(_WIDTH, _WIDTH) for _ in range(_LAYERS))))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(TensorDataset(torch.randn(steps * _BATCH, _WIDTH)), _BATCH)
    began_at, reporter_s = time.perf_counter(), _reporter_s()
    with cProfile.Profile() as profile:
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            time.sleep(step_s)
    callers = (one for one in profile.getstats() if not _is_diagnosis(one.code))
    figures = {
        "step_ms": time.perf_counter() - began_at,
        "calls_ms": sum(call.totaltime for one in callers for call in one.calls or () if _is_diagnosis(call.code)),
        "thread_ms": _reporter_s() - reporter_s,
    }
    Path(f"{dist.get_rank()}.json").write_text(json.dumps({name: 1000 * one / steps for name, one in figures.items()}))


if __name__ == "__main__":
    train(int(sys.argv[1]), float(sys.argv[2]))
