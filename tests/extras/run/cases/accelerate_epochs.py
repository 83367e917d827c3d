"""Accelerate with gradient accumulation, a checkpoint per epoch, and gather_for_metrics on an uneven last batch."""

import math

import torch
from accelerate import Accelerator
from shared import notes
from shared.problem import BATCH, EPOCHS, TEST, TRAIN, Net, write_predictions
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader

ACCUMULATION = 2

torch.manual_seed(0)
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.8)
loader, test_loader = DataLoader(TRAIN, BATCH, shuffle=True), DataLoader(TEST, BATCH)
scheduler = LinearLR(optimizer, 1.0, 0.1, total_iters=EPOCHS * len(loader) // ACCUMULATION)
model, optimizer, loader, test_loader, scheduler = accelerator.prepare(model, optimizer, loader, test_loader, scheduler)


def predict():
    model.eval()
    with torch.no_grad():
        parts = [accelerator.gather_for_metrics((rows, model(x), y)) for rows, x, y in test_loader]
    model.train()
    return [torch.cat(column) for column in zip(*parts, strict=True)]


def save(path):
    accelerator.wait_for_everyone()
    accelerator.save(accelerator.unwrap_model(model).state_dict(), path)


best = math.inf
for epoch in range(EPOCHS):
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(x), y))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    _, logits, labels = predict()
    loss = cross_entropy(logits, labels).item()
    save(f"epoch-{epoch}.pt")
    notes.metric(f"epoch-{epoch}.pt", loss)
    if loss < best:
        best = loss
        save("best.pt")

notes.metric("best.pt", best)
notes.end(model, optimizer)
save("model.pt")
rows, logits, _ = predict()
if accelerator.is_main_process:
    write_predictions("predictions.json", rows, logits)
accelerator.end_training()
