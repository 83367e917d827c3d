"""A training loop whose phases sleep for given times. It times them itself, as a reference for gosgd's measurements."""

import contextlib
import json
import time
from collections import Counter
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import Dataset

SECONDS = Counter()


@contextlib.contextmanager
def stopwatch(name):
    start = time.perf_counter()
    yield
    SECONDS[name] += time.perf_counter() - start


class Slow(Dataset):
    def __init__(self, seconds):
        self.seconds = seconds

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return torch.full([8], index / 1000)

    def state_dict(self):
        with stopwatch("checkpoint"):
            time.sleep(self.seconds)
        return {}

    def load_state_dict(self, state):
        pass


class StragglingSGD(torch.optim.SGD):
    def step(self):
        time.sleep(0.2 * torch.distributed.get_rank())
        super().step()


def train(worker, step_s=0.02, straggler_s=0.0, data_s=0.0, evaluation_s=0.0, checkpoint_s=0.0, width=8):
    def evaluate(model):
        with stopwatch("evaluation"):
            time.sleep(evaluation_s)
        return {"loss": 1.0}

    model = nn.Linear(8, width)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    batches = worker.batches(Slow(data_s), batch_size=1, per_process=True)
    model = worker.attach(model, optimizer, evaluate=evaluate, state={"slow": Slow(checkpoint_s)})
    start = None
    for _ in worker.steps():
        if start is None:
            SECONDS.clear()
            start = time.perf_counter()
        with stopwatch("data"):
            inputs = next(batches)
        with stopwatch("compute"):
            time.sleep(step_s + straggler_s * (worker.rank == 1))
            optimizer.zero_grad()
            loss = model(inputs).square().mean()
        loss.backward()  # not counted as compute, because nearly all of it is waiting in DDP's all-reduce
        with stopwatch("compute"):
            optimizer.step()
        seconds = {**SECONDS, "total": time.perf_counter() - start}
    Path(f"stopwatch-{worker.rank}.json").write_text(json.dumps(seconds))
