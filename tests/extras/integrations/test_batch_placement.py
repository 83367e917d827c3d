"""With `GossipCallback`, transformers' Trainer moves batches to the device exactly as with Accelerate's DataLoader."""

import pytest
import torch
from support.line_model import Line
from torch.utils.data import IterableDataset

SAMPLES = [{"x": torch.ones(4), "labels": 0}] * 8


class Graphs:
    """A batch with its own `to` method, as in PyTorch Geometric. The Trainer itself moves only tensors."""

    def __init__(self, features, moves=()):
        self.features = features
        self.moves = moves

    def to(self, device, non_blocking=False):
        return Graphs(self.features.to(device), (*self.moves, (device, non_blocking)))


class GraphModel(Line):
    def __init__(self):
        super().__init__()
        self.moves = []

    def forward(self, x, labels):
        self.moves.append(x.moves)
        return super().forward(x.features, labels)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


def collate(samples):
    features = torch.stack([sample["x"] for sample in samples])
    return {"x": Graphs(features), "labels": torch.tensor([sample["labels"] for sample in samples])}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "dataset", "accelerator"),
    [
        ("each", SAMPLES, {"non_blocking": True}),
        ("total", SAMPLES, {"non_blocking": False}),
        ("total", SAMPLES, {"non_blocking": True}),
        ("total", Stream(), {"non_blocking": False, "dispatch_batches": False}),
    ],
    ids=["each", "total", "non-blocking", "stream"],
)
@pytest.mark.in_ci("each", "non-blocking", "stream")
def test_a_batch_with_its_own_to_is_moved_once_as_by_accelerate(tmp_path, stop, dataset, accelerator):
    from transformers import Trainer, TrainingArguments  # imported here, because the import takes seconds

    from gosgd.extras.integrations.transformers import GossipCallback

    quiet = {"report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False, "save_strategy": "no"}
    arguments = TrainingArguments(str(tmp_path), max_steps=3, use_cpu=True, accelerator_config=accelerator, **quiet)
    model = GraphModel()
    callbacks = [GossipCallback(rho=0.5, stop=stop)]
    Trainer(model, arguments, data_collator=collate, train_dataset=dataset, callbacks=callbacks).train()
    assert model.moves == [((arguments.device, accelerator["non_blocking"]),)] * 3
