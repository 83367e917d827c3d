"""A batch sampler and a data set that own loops and Lightning both use."""

from shared.problem import BATCH, TRAIN
from torch.utils.data import Dataset, DistributedSampler


class ByLength(DistributedSampler):
    """Batches of rows with similar lengths. Each rank picks its batches when the sampler is built."""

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
    """The thousands of a row's number are the epoch that the data set knew when it was read."""

    epoch = 0

    def __len__(self):
        return len(TRAIN) - 9  # the sampler repeats a row, and the last batch is short

    def __getitem__(self, index):
        row, x, y = TRAIN[index]
        return 1000 * self.epoch + row, x, y
