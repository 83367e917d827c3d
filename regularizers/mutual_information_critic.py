"""Estimation of mutual information with a critic network (MINE, Belghazi et al. 2018).

A batch of K pairs (x, t) provides K samples of the joint distribution. The K (K - 1) combinations of each x with every
other t are samples of the product of the marginals.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

EVAL_BATCHES = 10
"""Number of batches over which a mutual information estimate is averaged."""
NUM_VALIDATIONS = 10
"""Number of times that `estimate` evaluates the critic on held-out samples during training."""


def log_mean_exp(scores: Tensor) -> Tensor:
    return scores.flatten().logsumexp(0) - math.log(scores.numel())


def donsker_varadhan(joint: Tensor, marginal: Tensor) -> Tensor:
    """E_joint[T] − log E_marginal[exp T], a lower bound on the mutual information in nats (Donsker-Varadhan).

    Args:
        joint: critic scores of samples from the joint distribution, any shape.
        marginal: critic scores of samples from the product of the marginals, any shape.
    """
    return joint.mean() - log_mean_exp(marginal)


def update_log_ema(log_average: Tensor, marginal: Tensor, rate: float) -> Tensor:
    """Update the exponential moving average of mean(exp(marginal)) in log space, without gradients.

    Args:
        log_average: logarithm of the previous average, a scalar; -inf before the first batch.
    """
    log_batch_mean = log_mean_exp(marginal.detach())
    new_log_average = torch.logaddexp(log_average + math.log1p(-rate), log_batch_mean + math.log(rate))
    return torch.where(log_average.isfinite(), new_log_average, log_batch_mean)


def corrected_bound(joint: Tensor, marginal: Tensor, log_average: Tensor) -> Tensor:
    """Return the Donsker-Varadhan bound on mutual information, with MINE's bias-corrected gradient (section 3.2).

    The gradient of log(mean(exp(marginal))) divides by the batch mean. Using a moving average instead reduces its bias.

    Args:
        joint, marginal: critic scores of matching and of mismatched sample pairs.
        log_average: logarithm of the moving average of mean(exp(marginal)), including this batch.
    """
    bound = donsker_varadhan(joint, marginal).detach()
    surrogate = joint.mean() - (marginal - log_average).exp().mean()
    return bound + surrogate - surrogate.detach()


def split_joint_marginal(scores: Tensor) -> tuple[Tensor, Tensor]:
    """Split a score matrix [K, K] into positive pairs (the diagonal) and negative pairs (all other entries)."""
    batch_size = len(scores)
    # After dropping the first element and reshaping to rows of K + 1, the diagonal is the last column.
    off_diagonal = scores.flatten()[1:].view(batch_size - 1, batch_size + 1)[:, :-1]
    return scores.diagonal(), off_diagonal.flatten()


class Critic(nn.Module):
    """Network that scores how well an input or label x matches a layer's activations t, for all pairs in a batch.

    The score is u(x) + v(t) − ½‖φ(x) − ψ(t)‖², with learned scalars u, v and embeddings φ, ψ. This form needs only one
    matrix product for all pairs, and it can represent the optimal score for Gaussian variables.

    Args:
        inputs: dimension of x.
        features: dimension of t.
        hidden: width of the hidden layers.
        rank: dimension of the embeddings φ and ψ.
    """

    def __init__(self, inputs: int, features: int, hidden: int = 64, rank: int = 16) -> None:
        super().__init__()
        self.sides = nn.ModuleList(nn.Linear(size, hidden + rank) for size in (inputs, features))  # input layers
        self.tops = nn.ModuleList(nn.Linear(hidden, rank + 1) for _ in range(2))  # output layers for x and t
        self._hidden, self._rank = hidden, rank

    def _embed(self, batch: Tensor, branch: int) -> tuple[Tensor, Tensor]:
        hidden, linear_part = self.sides[branch](batch).split([self._hidden, self._rank], 1)
        nonlinear_part, unary_term = self.tops[branch](torch.nn.functional.silu(hidden)).split([self._rank, 1], 1)
        embedding = linear_part + nonlinear_part
        return embedding, unary_term - 0.5 * embedding.square().sum(1, keepdim=True)

    def forward(self, x: Tensor, t: Tensor) -> Tensor:
        """Scores of every x with every t: [K, inputs], [L, features] -> [K, L]."""
        x_embedding, x_term = self._embed(x, 0)
        t_embedding, t_term = self._embed(t, 1)
        scores: Tensor = x_embedding @ t_embedding.mT + x_term + t_term.mT
        return scores


class CriticTrainer:
    """Trains a mutual information critic with Adam, using a moving average to reduce the bias of the gradient.

    Args:
        critic: `critic(x, t)` returns the scores [K, K] of all pairs.
        rate: update rate of the moving average.
    """

    def __init__(self, critic: nn.Module, rate: float = 0.01, lr: float = 1e-3) -> None:
        self.critic, self.rate = critic, rate
        self.optimizer = torch.optim.Adam(critic.parameters(), lr=lr)
        self.log_average = torch.tensor(float("-inf"), device="cpu")

    @torch.enable_grad()
    def step(self, x: Tensor, t: Tensor) -> Tensor:
        """Take one step that maximizes the mutual information bound, and return the bound before the step."""
        joint, marginal = split_joint_marginal(self.critic(x.detach(), t.detach()))
        self.log_average = update_log_ema(self.log_average.to(marginal), marginal, self.rate)
        bound = corrected_bound(joint, marginal, self.log_average)
        torch.autograd.backward(-bound)
        for parameter in self.critic.parameters():
            if parameter.grad is not None:  # keep a float16 overflow from corrupting the critic's weights
                parameter.grad.nan_to_num_(0.0, 0.0, 0.0)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        return bound.detach()

    def state_dict(self) -> dict[str, Any]:
        return {
            "critic": self.critic.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "log_average": self.log_average,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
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
    """Train a new critic and return its lower bound on I(X; T), in nats.

    A critic can memorize a finite dataset, so pass `unseen` to evaluate it on held-out samples. The result is then the
    best held-out bound during training (at least 0), which guards against overfitting.

    Args:
        sample: given a batch size, returns paired random samples of X and T, each of shape [batch, features].
        steps: number of training steps, with a cosine learning rate schedule.
        unseen: like `sample`, but draws from held-out data.
    """
    x, t = sample(batch_size)
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(0)
        critic = Critic(x.shape[1], t.shape[1]).to(x)
    trainer = CriticTrainer(critic, lr=lr)
    best_bound = 0.0
    for step in range(steps):
        for group in trainer.optimizer.param_groups:
            group["lr"] = 0.5 * lr * (1 + math.cos(math.pi * step / steps))
        trainer.step(*sample(batch_size))
        if unseen is not None and (step + 1) % max(1, steps // NUM_VALIDATIONS) == 0:
            best_bound = max(best_bound, _evaluate_bound(critic, unseen, batch_size))
    return _evaluate_bound(critic, sample, batch_size) if unseen is None else best_bound


@torch.no_grad()
def _evaluate_bound(critic: nn.Module, sample: Callable[[int], tuple[Tensor, Tensor]], batch_size: int) -> float:
    bounds = [donsker_varadhan(*split_joint_marginal(critic(*sample(batch_size)))) for _ in range(EVAL_BATCHES)]
    return float(torch.stack(bounds).mean())
