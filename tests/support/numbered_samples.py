"""Data whose samples are their own numbers, and a model and a loop that record which ones they train on."""

import json
import os
import random
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, IterableDataset, random_split


def sample(number):
    return torch.tensor([float(number)]), number % 2


class Numbers(Dataset):
    def __init__(self, size):
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, number):
        return sample(range(self.size)[number])


class Stream(IterableDataset):
    def __init__(self, size, kind):
        self.numbers, self.kind = range(size), kind
        if kind == "by rank":
            self.numbers = range(int(os.environ.get("RANK", 0)), size, int(os.environ.get("WORLD_SIZE", 1)))

    def __len__(self):
        return len(self.numbers)

    def __iter__(self):
        numbers = list(self.numbers)
        if self.kind == "unseeded":
            random.SystemRandom().shuffle(numbers)
        while numbers:  # like a shuffle buffer, this draws for each sample
            yield sample(numbers.pop(int(torch.randint(len(numbers), ())) if self.kind == "shuffled" else 0))


def data(size=240, kind=""):
    if kind == "unequal":
        return Numbers(size + 40 * int(os.environ.get("RANK", 0))), Numbers(4)
    if kind == "split by rank":
        generator = torch.Generator().manual_seed(int(os.environ.get("RANK", 0)))
        return tuple(random_split(Numbers(size), [0.8, 0.2], generator))
    return Stream(size, kind) if kind else Numbers(size), Numbers(4)


class Recording(nn.Linear):
    def __init__(self):
        super().__init__(1, 2)

    def forward(self, inputs):
        if self.training and torch.is_grad_enabled():
            with Path(f"drawn-{os.getpid()}").open("a") as file:
                print(json.dumps(inputs.flatten().int().tolist()), file=file)
        return super().forward(inputs / 240)


def loop(worker, kind="", per_process=False, **options):
    source = data(kind=kind)[0]
    if kind == "hugging face":
        import datasets

        rows = datasets.Dataset.from_dict({"x": [[float(number)] for number in range(240)], "y": [0, 1] * 120})
        source = rows.to_iterable_dataset(num_shards=4).shuffle(seed=0, buffer_size=50).with_format("torch")
    batches = worker.batches(source, batch_size=4, per_process=per_process, **options)
    model = Recording()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        batch = next(batches)
        inputs, targets = batch.values() if isinstance(batch, dict) else batch
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        optimizer.step()
