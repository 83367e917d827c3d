"""The regularizers' formulas in plain float64 PyTorch, on a network that is written out without modules or hooks."""

import copy

import torch
from support.regularizers import vcl_formula
from torch.nn import functional


def plain_forward(weights, x, order):
    """Return the pre-activations of each layer's calls, the classifier's input and the logits."""
    calls = {}

    def linear(name, h):
        return h @ weights[f"{name}.weight"].T + weights[f"{name}.bias"]

    def activate(name, y):
        calls.setdefault(name, []).append(y)
        return y.tanh()

    h = activate("stem", linear("stem", x))
    for index in order:
        first, second = f"blocks.{index}.first", f"blocks.{index}.second"
        h = activate(second, linear(second, activate(first, functional.layer_norm(linear(first, h), [8]))) + h)
    return calls, h, linear("head", h)


def edm_formula(y):
    """Return the EDM loss with four groups of units."""
    return (y.unflatten(1, (4, -1)).mean(2).T.cov().triu(1) ** 2).sum()


def reve_formula(h, logits, weight, labels):
    """Return the REVE loss without noise and with a Gaussian density."""
    z = h @ (torch.linalg.pinv(weight) @ weight).detach()
    density = torch.distributions.Normal(z.detach().mean(0), z.detach().std(0, correction=0))
    return functional.cross_entropy(logits + (z - h) @ weight.T, labels) - density.log_prob(z).mean(0).sum()


def information_formula(scores):
    return scores.diag().mean() - scores[~torch.eye(len(scores), dtype=torch.bool)].exp().mean().log()


def modes(y):
    inactive = torch.exp(-y.clamp(min=0))
    return torch.stack([inactive, 1 - inactive])


class Oracle:
    """Computes a regularizer's penalties on a float64 copy of a model's weights."""

    def __init__(self, kind, model, layers):
        self.kind, self.layers, self.order = kind, layers, model.order
        self.weights = {name: one.detach().double().requires_grad_() for name, one in model.named_parameters()}
        self.means = dict.fromkeys(layers, torch.tensor([-1.0, 1.0]).double().view(2, 1, 1))
        self.shares = dict.fromkeys(layers, 0.5)
        self.critics = {}

    def copy_critics(self, regularizer):
        trainers = {name.replace("_orig_mod.", ""): one for name, one in regularizer._trainers.items()}
        self.critics = {name: copy.deepcopy(one.critic).double() for name, one in trainers.items()}

    def penalty(self, views, labels):
        """Return the mean penalty over the input batches `views`, and update SHADE's moving averages once with all."""
        penalties, passes = [], []
        for x in views:
            calls, h, logits = plain_forward(self.weights, x.double(), self.order)
            passes.append(calls)
            if self.kind == "reve":
                penalties.append(reve_formula(h, logits, self.weights["head.weight"], labels))
            else:
                penalties.append(sum(self._layer_penalty(name, calls[name], x.double()) for name in self.layers))
        for name in self.layers:
            y = torch.cat([y for calls in passes for y in calls[name]]).detach()
            self.shares[name] = 0.8 * self.shares[name] + 0.2 * modes(y).mean(1, keepdim=True)
            self.means[name] = 0.8 * self.means[name] + 0.2 * (modes(y) * y).mean(1, keepdim=True) / self.shares[name]
        return sum(penalties) / len(views)

    def _layer_penalty(self, name, calls, x):
        y = torch.cat(calls)
        formulas = {
            "shade": lambda: (modes(y) * (y - self.means[name]) ** 2).mean(1).sum(),
            "vcl": lambda: sum(map(vcl_formula, calls)) / len(calls),
            "edm": lambda: edm_formula(y),
            "mean_square": lambda: (y**2).mean(),
            "mutual_information": lambda: (
                sum(information_formula(self.critics[name](x, t)) for t in calls) / len(calls)
            ),
            "manual": lambda: y.abs().mean(),
        }
        return formulas[self.kind]()
