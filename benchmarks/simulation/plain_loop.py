"""The baseline of `many_workers`: GoSGD in simulated time as a researcher writes it by hand, all in one process."""

import argparse
import copy
import gzip
import heapq
import math
import random
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn


def read(root: Path, name: str, header: int) -> Tensor:
    content = gzip.decompress(next(root.glob(f"[Ff]ashion*/**/{name}*.gz")).read_bytes())
    return torch.tensor(np.frombuffer(content, np.uint8, offset=header))


def normalize(images: Tensor) -> Tensor:
    return (images / 255 - 0.286) / 0.353


def step_seconds() -> float:
    return 0.1 * math.exp(random.gauss(-0.245, 0.7))


def train(root: Path, workers: int, steps: int) -> None:
    x, y = read(root, "train-images", 16).view(-1, 784), read(root, "train-labels", 8).long()
    test_x, test_y = read(root, "t10k-images", 16).view(-1, 784), read(root, "t10k-labels", 8).long()
    torch.manual_seed(0)
    random.seed(0)
    average = nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    models = [copy.deepcopy(average) for _ in range(workers)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9) for model in models]
    mass = [1 / workers] * workers
    inbox: list[list[tuple[float, list[Tensor]]]] = [[] for _ in range(workers)]
    events = sorted((step_seconds(), rank) for rank in range(workers))
    for done in range(1, workers * steps + 1):
        now, rank = heapq.heappop(events)
        rows = torch.randint(len(x), (32,))
        optimizers[rank].zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(models[rank](normalize(x[rows])), y[rows]))
        optimizers[rank].step()
        with torch.no_grad():
            if random.random() < 0.25:
                mass[rank] /= 2
                receiver = (rank + random.randrange(1, workers)) % workers
                inbox[receiver].append((mass[rank], [own.clone() for own in models[rank].parameters()]))
            while inbox[rank]:
                share, weights = inbox[rank].pop(0)
                mass[rank] += share
                for own, received in zip(models[rank].parameters(), weights, strict=True):
                    own.lerp_(received, share / mass[rank])
            if done % (64 * workers) == 0:
                for mean, *copies in zip(average.parameters(), *(model.parameters() for model in models), strict=True):
                    mean.copy_(sum(share * one for share, one in zip(mass, copies, strict=True)) / sum(mass))
                print(f"accuracy {(average(normalize(test_x)).argmax(1) == test_y).float().mean():.4f}")
        heapq.heappush(events, (now + step_seconds(), rank))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path)
    parser.add_argument("workers", type=int)
    parser.add_argument("steps", type=int)
    train(**vars(parser.parse_args()))
