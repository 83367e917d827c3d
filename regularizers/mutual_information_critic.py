"""Estimation of mutual information with a critic network (MINE, Belghazi et al. 2018).

A batch of K pairs (x, t) provides K samples of the joint distribution. The K (K - 1) combinations of each x with every
other t are samples of the product of the marginals.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

EVALUATIONS = 10
"""Number of batches over which an estimate is averaged."""
CHECKS = 10
"""Number of evaluations on unseen samples during `estimate`."""


def log_mean_exp(scores: Tensor) -> Tensor:
    """log mean exp of all elements."""
    return scores.flatten().logsumexp(0) - math.log(scores.numel())


def donsker_varadhan(joint: Tensor, marginal: Tensor) -> Tensor:
    """E_joint[T] − log E_marginal[exp T], a lower bound on the mutual information in nats (Donsker-Varadhan).

    Args:
        joint: the critic's scores of samples of the joint distribution, any shape.
        marginal: its scores of samples of the product of the marginals, any shape.
    """
    return joint.mean() - log_mean_exp(marginal)


def moved_average(log_average: Tensor, marginal: Tensor, rate: float) -> Tensor:
    """Logarithm of (1 − rate) · average + rate · mean exp(marginal), detached.

    Args:
        log_average: logarithm of the previous average, a scalar; -inf before the first batch.
    """
    now = log_mean_exp(marginal.detach())
    moved = torch.logaddexp(log_average + math.log1p(-rate), now + math.log(rate))
    return torch.where(log_average.isfinite(), moved, now)


def corrected_bound(joint: Tensor, marginal: Tensor, log_average: Tensor) -> Tensor:
    """Donsker-Varadhan bound with the gradient E_joint[∇T] − E_marginal[∇T exp T] / average.

    The moving average as denominator gives a smaller bias than the mean of the batch (MINE, section 3.2).

    Args:
        joint, marginal: see `donsker_varadhan`.
        log_average: logarithm of the moving average of mean exp(marginal), updated with this batch.
    """
    value = donsker_varadhan(joint, marginal).detach()
    direction = joint.mean() - (marginal - log_average).exp().mean()
    return value + direction - direction.detach()


def paired(scores: Tensor) -> tuple[Tensor, Tensor]:
    """Split a matrix of scores [K, K] into those of matching pairs [K] and those of all others [K (K − 1)]."""
    count = len(scores)
    # In rows of length K + 1 the diagonal is the last column.
    others = scores.flatten()[1:].view(count - 1, count + 1)[:, :-1]
    return scores.diagonal(), others.flatten()


class Critic(nn.Module):
    """T_θ(x, t) = u(x) + v(t) − ½‖φ(x) − ψ(t)‖² for all pairs of two batches, computed by one matrix product.

    φ and ψ are each the sum of a linear map and a network with one hidden layer. The log density ratio of Gaussian
    variables has this form.

    Args:
        inputs: features of x.
        features: features of t.
        hidden: units of both hidden layers.
        rank: length of φ and ψ.
    """

    def __init__(self, inputs: int, features: int, hidden: int = 64, rank: int = 16) -> None:
        super().__init__()
        self.sides = nn.ModuleList(nn.Linear(size, hidden + rank) for size in (inputs, features))
        self.tops = nn.ModuleList(nn.Linear(hidden, rank + 1) for _ in range(2))
        self._hidden, self._rank = hidden, rank

    def _embedded(self, batch: Tensor, side: int) -> tuple[Tensor, Tensor]:
        hidden, straight = self.sides[side](batch).split([self._hidden, self._rank], 1)
        curved, alone = self.tops[side](torch.nn.functional.silu(hidden)).split([self._rank, 1], 1)
        embedding = straight + curved
        return embedding, alone - 0.5 * embedding.square().sum(1, keepdim=True)

    def forward(self, x: Tensor, t: Tensor) -> Tensor:
        """Scores of every x with every t: [K, inputs], [L, features] -> [K, L]."""
        left, of_x = self._embedded(x, 0)
        right, of_t = self._embedded(t, 1)
        scores: Tensor = left @ right.mT + of_x + of_t.mT
        return scores


class CriticTrainer:
    """Trains a critic with Adam and the moving average of its gradient.

    Args:
        critic: `critic(x, t)` returns the scores [K, K] of all pairs.
        rate: update rate of the moving average.
        lr: learning rate of Adam.
    """

    def __init__(self, critic: nn.Module, rate: float = 0.01, lr: float = 1e-3) -> None:
        self.critic, self.rate = critic, rate
        self.optimizer = torch.optim.Adam(critic.parameters(), lr=lr)
        self.log_average = torch.tensor(float("-inf"), device="cpu")

    @torch.enable_grad()
    def step(self, x: Tensor, t: Tensor) -> Tensor:
        """Take one step that increases the corrected bound, and return the bound before the step."""
        joint, marginal = paired(self.critic(x.detach(), t.detach()))
        self.log_average = moved_average(self.log_average.to(marginal), marginal, self.rate)
        bound = corrected_bound(joint, marginal, self.log_average)
        torch.autograd.backward(-bound)
        for parameter in self.critic.parameters():
            if parameter.grad is not None:  # an overflow in float16 must not remain in the critic
                parameter.grad.nan_to_num_(0.0, 0.0, 0.0)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        return bound.detach()

    def state_dict(self) -> dict[str, Any]:
        """State of the critic, its optimizer and the moving average."""
        return {
            "critic": self.critic.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "log_average": self.log_average,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self.critic.load_state_dict(state["critic"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.log_average = state["log_average"]


def estimate(
    sample: Callable[[int], tuple[Tensor, Tensor]],
    *,
    steps: int,
    batch_size: int,
    unseen: Callable[[int], tuple[Tensor, Tensor]] | None = None,
    lr: float = 2e-3,
) -> float:
    """Estimate I(X; T) in nats as the bound that a new critic reaches on new batches.

    A critic can memorize a finite set; `unseen` then provides separate samples for evaluation. The result is the best
    bound during the training, at least 0, because the critic always gives a lower bound but may overfit later.

    Args:
        sample: returns a new random batch (x [K, F], t [K, G]) of size K.
        steps: number of training steps; the learning rate follows a cosine.
        unseen: like `sample`, but from samples that `sample` never returns.
    """
    x, t = sample(batch_size)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        critic = Critic(x.shape[1], t.shape[1]).to(x)
    trainer = CriticTrainer(critic, lr=lr)
    best = 0.0
    for step in range(steps):
        for group in trainer.optimizer.param_groups:
            group["lr"] = 0.5 * lr * (1 + math.cos(math.pi * step / steps))
        trainer.step(*sample(batch_size))
        if unseen is not None and (step + 1) % max(1, steps // CHECKS) == 0:
            best = max(best, _bound(critic, unseen, batch_size))
    return _bound(critic, sample, batch_size) if unseen is None else best


@torch.no_grad()
def _bound(critic: nn.Module, sample: Callable[[int], tuple[Tensor, Tensor]], batch_size: int) -> float:
    bounds = [donsker_varadhan(*paired(critic(*sample(batch_size)))) for _ in range(EVALUATIONS)]
    return float(torch.stack(bounds).mean())
