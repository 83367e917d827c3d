"""A data set that opens its zip file on first use, as is usual with `DataLoader` workers, and a loop that reads it."""

import zipfile

import numpy as np
import torch

SAMPLES, FEATURES = 256, 4096


def write(path):
    with zipfile.ZipFile(path, "w") as archive:
        for index in range(SAMPLES):
            archive.writestr(str(index), np.full(FEATURES, index / SAMPLES, np.float32).tobytes())
    return str(path)


class LazyArchive(torch.utils.data.Dataset):
    def __init__(self, file):
        self.file, self.archive, self.opened_by = file, None, None

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        worker = torch.utils.data.get_worker_info()
        if self.archive is None:
            self.archive, self.opened_by = zipfile.ZipFile(self.file), worker
        # A shared file offset corrupts samples only if two reads overlap, so check for the sharing directly.
        assert self.opened_by is worker, "the file was inherited from the training process"
        x = torch.from_numpy(np.frombuffer(self.archive.read(str(index)), np.float32).copy())
        assert torch.all(x == index / SAMPLES)
        return x, index % 2


def with_sampler(file):
    dataset = LazyArchive(file)
    sampler = torch.utils.data.RandomSampler(dataset, replacement=True)
    return torch.utils.data.DataLoader(dataset, 16, sampler=sampler, num_workers=2), dataset


def loop(worker, archive):
    model = torch.nn.Linear(FEATURES, 2).to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    batches = worker.batches(LazyArchive(archive), batch_size=16, loader_workers=4)
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        x, y = next(batches)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
