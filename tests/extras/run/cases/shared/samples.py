"""A batch sampler and a data set that both the custom training loops and the Lightning scripts use."""

from shared.problem import BATCH, TRAIN
from torch.utils.data import Dataset, DistributedSampler


class ByLength(DistributedSampler):
    """Yields batches of samples with similar (simulated) lengths. Each rank selects its batches in the constructor."""

    def __init__(self):
        super().__init__(TRAIN)
        order = sorted(range(len(TRAIN)), key=lambda row: row * 37 % 101)
        batches = [order[first : first + BATCH] for first in range(0, len(order), BATCH)]
        self.batches = batches[self.rank :: self.num_replicas]

    def __iter__(self):
        return iter(self.batches)

    def __len__(self):
        return len(self.batches)


class ChangingRows(Dataset):
    """Adds 1000 * `epoch` to each sample index, which shows the value of `epoch` at the time the sample was loaded."""

    epoch = 0

    def __len__(self):
        return len(TRAIN) - 9  # so that the sampler pads with a repeated sample, and the last batch is incomplete

    def __getitem__(self, index):
        row, x, y = TRAIN[index]
        return 1000 * self.epoch + row, x, y
