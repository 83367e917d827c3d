"""Custom data sets and DataLoaders, as users would write them."""

import random
from itertools import islice

import numpy as np
import torch
from pydantic import TypeAdapter
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    get_worker_info,
)

from gosgd.trainers.data import DATA, build


class Squares(Dataset):
    """A data set in which sample i is [i, i²] and has the label i mod `modulus`."""

    def __init__(self, size=40, modulus=4):
        self.size, self.modulus = size, modulus

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return torch.tensor([float(index), float(index) ** 2]), index % self.modulus


class Noisy(Squares):
    """`Squares` with random augmentation that draws from the global generators of Python, NumPy and torch."""

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + torch.tensor([random.random() + np.random.rand(), float(torch.rand(()))]), y


class Counting(IterableDataset):
    """An IterableDataset of `size` samples, without `__len__`."""

    def __init__(self, size=40):
        self.size = size

    def __iter__(self):
        return ((torch.tensor([float(at)]), at % 3) for at in range(self.size))


class Turned(Counting):
    """Starts at a different sample in each epoch, imitating the per-epoch shuffling of Hugging Face streaming data."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        samples = list(super().__iter__())
        return iter(samples[self.epoch :] + samples[: self.epoch])


class CountingByWorkerInfo(Counting):
    """Shards itself across DataLoader workers with `get_worker_info`, the first way in PyTorch's documentation."""

    def __iter__(self):
        info = get_worker_info()
        return islice(super().__iter__(), info.id, None, info.num_workers) if info else super().__iter__()


class Range(IterableDataset):
    """An IterableDataset that `split_range`, a `worker_init_fn`, can shard across DataLoader workers."""

    def __init__(self, start, end):
        self.start, self.end = start, end

    def __iter__(self):
        return ((torch.tensor([float(at)]), at % 3) for at in range(self.start, self.end))


def split_range(worker):
    info = get_worker_info()
    size = (info.dataset.end - info.dataset.start) // info.num_workers
    info.dataset.start += worker * size
    info.dataset.end = info.dataset.start + size


class Measured(Counting):
    """An IterableDataset with `__len__`."""

    def __len__(self):
        return self.size


class Opened(Squares):
    """Adds 1,000 to its samples in DataLoader workers that have called `open_data`."""

    shift = 0

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + self.shift, y


def open_data(worker):
    get_worker_info().dataset.shift = 1000


class Bytes(Dataset):
    targets = (0, 1, 1, 0)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.full((3, 2, 2), 51 * index, dtype=torch.uint8), self.targets[index]


squares = Squares()
tensors = TensorDataset(torch.arange(40.0).view(40, 1), torch.arange(40) % 5)
pair = (Subset(tensors, range(30)), Subset(tensors, range(30, 40)))
plain_loader = DataLoader(squares, batch_size=6, shuffle=True)


opened = DataLoader(Opened(), 4, num_workers=2, worker_init_fn=open_data)
texts = TensorDataset(torch.arange(40 * 6).view(40, 6) % 20, torch.arange(40) % 3)
next_tokens = TensorDataset(texts.tensors[0][:, :-1], texts.tensors[0][:, 1:])


def loaders(batch_size=8, workers=0, persistent=False):
    weighted = WeightedRandomSampler(torch.ones(40), 24)
    options = {"num_workers": workers, "persistent_workers": persistent}
    return DataLoader(squares, batch_size, sampler=weighted, **options), DataLoader(Squares(10), 4, **options)


def loader_with_batch_sampler():
    sampler = WeightedRandomSampler(torch.ones(40), 30)
    return DataLoader(squares, batch_sampler=BatchSampler(sampler, 7, drop_last=True)), Squares(10)


class Grouped(BatchSampler):
    """A batch sampler without `sampler` and `drop_last`. torchvision's GroupedBatchSampler also lacks `drop_last`."""

    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return iter(self.batches)

    def __len__(self):
        return len(self.batches)


def loader_with_grouped_batches():
    return DataLoader(squares, batch_sampler=Grouped([[0, 1, 2], [3, 4]])), Squares(10)


def shuffled():
    return loaders()[0], DataLoader(Squares(10), 4, shuffle=True)


def split_at_random():
    """Return a random train/test split that depends on the global generators of Python, NumPy and torch."""
    order = [*np.random.permutation(10).tolist(), *random.sample(range(10, 20), 10)]
    order += (20 + torch.randperm(20)).tolist()
    return Subset(tensors, order[::2]), Subset(tensors, order[1::2])


def padded():
    """Return training and test DataLoaders that pad samples of different lengths."""
    samples = Ragged()
    return tuple(DataLoader(Subset(samples, part), 4, collate_fn=pad) for part in (range(30), range(30, 40)))


def pad(samples):
    xs, ys = zip(*samples, strict=True)
    return pad_sequence(xs, batch_first=True), torch.tensor(ys)


def measured_streams():
    return Measured(39), Counting(7)


def turned_streams():
    return Turned(), Counting(7)


def streams():
    return Counting(), Counting(7)


def stream_split_by(splits, loader_workers):
    """Return 48 training samples as an IterableDataset, and a test set.

    `splits` says who shards the training samples across DataLoader workers: the trainer, the data set or the loader.
    """
    if splits == "loader":
        workers = {"num_workers": loader_workers, "worker_init_fn": split_range if loader_workers else None}
        return DataLoader(Range(0, 48), 4, **workers), Counting(7)
    return (CountingByWorkerInfo if splits == "dataset" else Counting)(48), Counting(7)


def mixed():
    return pair[0], DataLoader(Counting(7), 2)


def empty_stream():
    return Counting(0), Counting(7)


def images():
    return Bytes(), Bytes()


def ready(samples):
    return build(TypeAdapter(DATA.field()).validate_python({"name": "digits", "train_samples": samples}))


def wrong():
    return 3


class Strings(Squares):
    def __getitem__(self, index):
        return "text", index


class Triples(Squares):
    def __getitem__(self, index):
        return torch.zeros(1), index, index


class Regression(Squares):
    def __getitem__(self, index):
        return torch.zeros(1), index / 2


class Ragged(Squares):
    def __getitem__(self, index):
        return torch.zeros(1 if index < 30 else 2), index


def quantities():
    return TensorDataset(torch.arange(20.0)[:, None], torch.arange(20.0))
