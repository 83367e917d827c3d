"""A custom training loop's autocast context does not apply inside an update rule."""

import torch

import gosgd


def test_all_hooks_compute_in_float32():
    dtypes = []

    class Products(gosgd.UpdateRule):
        def init(self, weights):
            self.exchange(weights)
            return {}

        def exchange(self, vector, *_):
            dtypes.append((vector[None] @ vector[:, None]).dtype)
            return vector

        gradient = exchange

    model = torch.nn.Linear(3, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    exchange = gosgd.attach(model, optimizer, method="matrix", schedule="ring", rule=Products())
    with torch.autocast("cpu"):
        model(torch.ones(3)).sum().backward()
        optimizer.step()
    exchange.close()
    assert dtypes == [torch.float32] * 3
