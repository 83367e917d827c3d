"""The model, data, topologies and learning rate schedule that the workers of a tiny job import."""

import contextlib
import os
import signal
from collections import OrderedDict
from pathlib import Path

import numpy as np
import torch
from torch import nn

from gosgd.regularizers.row_space import FactoredLinear

FEATURES = 4


def network(outputs=3, batch_norm=False, momentum=0.1, dropout=0.0, factored=False, init_seed=0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(init_seed)
        norm = nn.BatchNorm1d(8, momentum=momentum) if batch_norm else nn.Identity()
        stem = nn.Sequential(nn.Linear(FEATURES, 8, bias=not batch_norm), norm, nn.ReLU())
        body = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Dropout(dropout))
        head = nn.Linear(8, outputs)
    return nn.Sequential(OrderedDict(stem=stem, body=body, head=FactoredLinear(head) if factored else head))


def read_table(path):
    with np.load(path) as table:
        return torch.from_numpy(table["x"]), torch.from_numpy(table["y"])


def own_shard(path, test_path):
    """Shard the data by its first feature, so that each worker's targets have different statistics."""
    features, targets = read_table(path)
    rows = features[:, 0].argsort().chunk(int(os.environ["SHARDS"]))[int(os.environ.get("RANK", 0))]
    dataset = torch.utils.data.TensorDataset
    return dataset(features[rows], targets[rows]), dataset(*read_table(test_path))


def lazy_ring(step, workers):
    """Return a mixing matrix that, unlike the built-in ones, does not fully average two workers in one exchange."""
    identity = np.eye(workers)
    return 0.75 * identity + 0.125 * (np.roll(identity, 1, 0) + np.roll(identity, -1, 0))


def column_stochastic(step, workers):
    sent = np.linspace(0.25, 0.5, workers)
    return np.diag(1 - sent) + np.roll(np.diag(sent), 1, 0)


def interrupting_schedule(step, total_steps, factor=1.0):
    """Decay the learning rate, and send SIGTERM to the job during step $INTERRUPTED_STEP, counted from 1."""
    if step + 1 >= float(os.environ.get("INTERRUPTED_STEP", "inf")) and os.getpid() != int(os.environ["LAUNCHER"]):
        Path(f"interrupted-{os.environ['RANK']}").touch()
        # Wait for all workers. Otherwise, the launcher could stop a balanced_sync worker before it completes this step.
        if len(list(Path().glob("interrupted-*"))) >= int(os.environ["AWAITED_WORKERS"]):
            with contextlib.suppress(FileExistsError):
                Path("signalled").touch(exist_ok=False)
                os.kill(int(os.environ["LAUNCHER"]), signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)  # the launcher's signal would arrive an unknown number of steps later
    return factor * 0.95**step
