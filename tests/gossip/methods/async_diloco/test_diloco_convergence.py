"""`async_diloco` converges on quadratic problems however neighbouring weights differ in scale, or logs a warning."""

import pytest
import torch
from torch import nn

import gosgd
from benchmarks.common.worker_threads import pass_time, run_workers, start
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig


def final_error(seed, workers, steps, bandwidth=None, **options):
    """Run gradient descent on a random quadratic, and return the remaining fraction of the distance to the minimum.

    The initial distances differ by many orders of magnitude. Some weights converge in one step, others in many.
    """
    generator = torch.Generator().manual_seed(seed)
    rows, columns = torch.randint(2, 60, (2,), generator=generator).tolist()

    def train(job):
        model = nn.Sequential(nn.Linear(columns, rows), nn.Linear(rows, 20))  # a hidden matrix, and other tensors
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        with gosgd.build("async_diloco", model, job=job, seed=seed, **options) as exchange:
            start(exchange)
            weights = exchange.flat.vector
            own = torch.Generator().manual_seed(seed)
            large = torch.rand(len(weights), generator=own) < (0.002, 0.02, 0.3)[seed % 3]
            minimum = torch.randn(len(weights), generator=own) * torch.where(large, 1.0, 1e-4)
            rates = 10 ** -(1.3 * torch.rand(len(weights), generator=own))
            for _ in range(steps):
                pass_time(exchange)
                weights.lerp_(minimum, rates)
                exchange.step()
        return float((weights - minimum).norm() / minimum.norm())

    return run_workers(workers, train, bandwidth=bandwidth)[0]


@pytest.mark.slow
@pytest.mark.parametrize("orthogonalize", [False, True])
@pytest.mark.parametrize(("seed", "workers", "period"), [(0, 2, 6), (1, 2, 30), (2, 3, 12), (3, 4, 40), (4, 6, 8)])
@pytest.mark.in_ci("0-2-6-False", "2-3-12-True")
def test_the_model_reaches_the_minimum_of_a_random_quadratic_problem(caplog, seed, workers, period, orthogonalize):
    assert final_error(seed, workers, 25 * period, period=period, bits=1, orthogonalize=orthogonalize) < 0.02
    assert "grow exponentially" not in caplog.text


@pytest.mark.slow
def test_converges_with_higher_default_momentum_for_many_workers():
    assert AsyncDiLoCoConfig().rule(period=30, workers=10)[:2] == (0.9, 0.5)
    assert AsyncDiLoCoConfig().rule(period=30, workers=4).momentum < 0.4
    assert final_error(2, workers=10, steps=360, period=30, bits=1) < 0.02


@pytest.mark.slow
def test_converges_on_slow_link_when_weights_are_sent_as_one_chunk():
    assert final_error(6, workers=4, steps=700, bandwidth="200B/s") < 0.02


@pytest.mark.slow
def test_converges_on_linear_regression_with_large_bias():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(4000, 512, generator=generator)
    targets = inputs @ (0.05 * torch.randn(512, 1, generator=generator)) + 50

    def train(job):
        model = nn.Linear(512, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        own = torch.Generator().manual_seed(job.rank)
        with gosgd.attach(model, optimizer, method="async_diloco", job=job, period=10, bits=1) as exchange:
            start(exchange)
            for batch in torch.randint(4000, (800, 32), generator=own):
                pass_time(exchange)
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs[batch]), targets[batch]).backward()
                optimizer.step()
        return nn.functional.mse_loss(model(inputs), targets).item()

    assert run_workers(2, train)[0] < 1e-3


@pytest.mark.slow
def test_unstable_outer_optimizer_warns_once_per_worker(caplog):
    assert final_error(0, 2, 150, period=5, outer_lr=1.3, outer_momentum=0.9) > 1
    assert caplog.text.count("grow exponentially") == 2
