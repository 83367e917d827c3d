"""Accelerate with a step counter that ends training in the middle of an epoch."""

import torch
from accelerate import Accelerator
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader

STEPS = 70

torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
scheduler = LinearLR(optimizer, 1.0, 0.1, total_iters=STEPS * accelerator.num_processes)
loader = DataLoader(TRAIN, BATCH, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

completed_steps = 0
for epoch in range(EPOCHS):
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(x), y))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            completed_steps += 1
        if completed_steps >= STEPS:
            break

notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
accelerator.wait_for_everyone()
accelerator.save(accelerator.unwrap_model(model).state_dict(), "model.pt")
accelerator.end_training()
