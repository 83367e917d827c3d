"""The same training as train.py, written with Accelerate."""

import problem
import torch
from accelerate import Accelerator

accelerator = Accelerator()
net = problem.new_model("cpu")
model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters(), 0.001))
for step in range(problem.STEPS):
    accelerator.backward(problem.loss_of(model, accelerator.device, step, accelerator.process_index))
    optimizer.step()
    optimizer.zero_grad()
torch.save({"weights": net.state_dict()}, f"result-{accelerator.process_index}.pt")
accelerator.end_training()
