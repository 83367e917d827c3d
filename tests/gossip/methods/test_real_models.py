"""Exchanging models whose buffers contain attention masks, lookup tables and overflowing statistics."""

import logging
import math

import numpy as np
import pytest
import torch
from support.real_models import CausalTransformer
from support.workers import Worker

pytestmark = pytest.mark.slow


class LanguageModelWorker(Worker):
    """Trains a causal transformer to count."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.generator = torch.Generator().manual_seed(self.rank)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)

    def train(self, count: int) -> list[float]:
        losses = []
        for _ in range(count):
            begin = torch.randint(11, (16, 1), generator=self.generator)
            loss = self.model.loss((begin + torch.arange(9)) % 11)
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            self.exchange.step()
            losses.append(loss.item())
        return losses

    def masks(self) -> list[np.ndarray]:
        return [layer.mask.numpy() for layer in self.model.layers]

    def positions(self) -> np.ndarray:
        return self.model.positions.numpy()


@pytest.mark.parametrize(
    ("method", "options"),
    [("gosgd", {"rho": 0.5}), ("gosgd", {"rho": 0.5, "compress": "bfloat16"}), ("persyn", {"tau": 2})],
    ids=["gosgd", "gosgd bfloat16", "persyn"],
)
@pytest.mark.in_ci("gosgd bfloat16", "persyn")
def test_transformer_with_inf_causal_mask_trains_on_two_workers(team, method, options):
    job = team(method, 2, options, worker=LanguageModelWorker, model=CausalTransformer)
    job.ask("start")
    positions = job.workers[0].ask("positions")
    # Train in short rounds, so that a lagging worker cannot send untrained weights during a peer's last steps.
    rounds = [job.ask("train", 5) for _ in range(20)]
    for losses in np.concatenate(rounds, axis=1):
        assert losses[-1] < losses[0] / 2
    assert all(np.array_equal(found, positions) for found in job.ask("positions")), "a constant, rounded in 16 bits"
    last = job.last(job.ask("close"))
    expected = np.triu(np.full((8, 8), -math.inf), 1)
    assert all(np.array_equal(mask, expected) for mask in last.ask("masks"))
    assert np.isfinite(last.ask("vector")).all()


METHODS = {
    "gosgd": {"rho": 1.0},
    "gosgd in float16": {"rho": 1.0, "compress": "float16"},
    "p2p": {},
    "async_diloco": {"period": 1},
    "persyn": {"tau": 1},
    "fully_sync": {},
    "easgd": {"tau": 1},
    "easgd async": {"tau": 1, "mode": "async"},
    "downpour": {"n_push": 1, "n_fetch": 1},
    "none": {},
}


class Overflowing(Worker):
    """Worker that counts its warnings and can set invalid batch-norm statistics."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.told: list[str] = []
        handler = logging.Handler()
        handler.emit = lambda record: self.told.append(record.getMessage())  # type: ignore[method-assign]
        logging.getLogger("gosgd").addHandler(handler)

    def overflow(self, value: float) -> None:
        self.model[1].running_var[2:4] = value

    def warnings(self) -> list[str]:
        return self.told


@pytest.mark.parametrize("name", METHODS)
def test_overflowed_batch_norm_statistic_does_not_spread_to_peers(team, name):
    job = team(name.partition(" ")[0], 2, METHODS[name], worker=Overflowing, kind="batch_norm")
    job.ask("start")
    for value in (math.inf, math.nan):
        job.workers[0].ask("overflow", value)
        job.ask("steps", 5, 0.0)
        job.ask("publish")
        assert all(np.isfinite(vector).all() for vector in job.vectors())
    job.workers[1].ask("overflow", math.inf)
    job.ask("steps", 1, 0.0)
    assert np.isfinite(job.last(job.ask("close")).ask("vector")).all()
