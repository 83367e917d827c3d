"""The script of the stored runs. Its argument is the number of steps of the job."""

import sys

import torch

import gosgd

model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    exchange.start()
    if exchange.me.rank == 0:
        torch.save((exchange.steps, torch.nn.utils.parameters_to_vector(model.parameters())), "first.pt")
    while exchange.steps < int(sys.argv[1]):
        optimizer.zero_grad()
        (model(torch.ones(3)) - 3).square().sum().backward()
        optimizer.step()
