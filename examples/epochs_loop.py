"""A classifier of handwritten digits, trained in epochs like PyTorch's ImageNet example. It needs scikit-learn.

gosgd train examples/epochs_loop.yaml
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset, random_split


def validate(model, batch):
    images, labels = batch
    logits = model(images)
    return {"loss": cross_entropy(logits, labels), "accuracy": (logits.argmax(1) == labels).float().mean()}


def main(worker, lr=0.1, global_batch_size=128):
    images, labels = load_digits(return_X_y=True)
    digits = TensorDataset(torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels))
    train_set, held_out = random_split(digits, [0.8, 0.2])  # the global RNGs are still equal on all workers
    batches = worker.batches(
        DataLoader(train_set, global_batch_size // worker.world_size, shuffle=True), per_process=True
    )

    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    decay = torch.optim.lr_scheduler.StepLR(optimizer, step_size=8, gamma=0.1)
    model = worker.attach(
        model, optimizer, epoch_schedulers=[decay], evaluate=validate, eval_data=DataLoader(held_out, 100)
    )
    for _ in worker.steps():
        if worker.is_main and worker.every(worker.steps_per_epoch):
            print(f"epoch {worker.epoch}: learning rate {optimizer.param_groups[0]['lr']:g}")
        images, labels = next(batches)
        loss = cross_entropy(model(images), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        worker.log(loss=loss)
