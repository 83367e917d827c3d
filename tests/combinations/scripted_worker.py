"""A custom training loop that loads, resets or clips its weights when a test tells it to."""

import copy
import logging.handlers

import torch
from torch import nn

import gosgd

SIZE = 512


def values(seed):
    """Return a random state dict."""
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(SIZE, generator=generator) for name in ("body.weight", "head.weight", "statistic")}


class ScriptedWorker:
    def __init__(self, method, rank, options, device="cpu", dtype=torch.float32, frozen=()):
        self.rank = rank
        self.model = nn.ModuleDict({"body": nn.RMSNorm(SIZE), "head": nn.RMSNorm(SIZE)})
        self.model.register_buffer("statistic", torch.zeros(SIZE))
        self.model.to(device, dtype).load_state_dict(values(0))
        for name in frozen:
            self.model[name].requires_grad_(False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1 / 64)
        self.log = logging.handlers.BufferingHandler(1000)
        logging.getLogger("gosgd").addHandler(self.log)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.start()

    def train(self, steps, scale=1.0, habit=None):
        for _ in range(steps):
            gradients = values(1000 * (1 + self.rank) + self.exchange.steps)
            for name, parameter in self.model.named_parameters():
                if parameter.requires_grad:
                    parameter.grad = (scale * (1 + gradients[name])).to(parameter)
            self.model.statistic += (scale * gradients["statistic"]).to(self.model.statistic)
            self.optimizer.step()
            if habit:
                getattr(self, habit)()
        return self.weights()

    def replay(self, scales, before=lambda: None, after=lambda: None):
        """Update as the replay of a CUDA graph does, which runs no hook and changes no version counter."""
        for scale in scales:
            before()
            for name, parameter in self.model.named_parameters():
                parameter.data -= scale * values(self.exchange.steps)[name].to(parameter)
            after()
            self.exchange.step()

    def unfreeze(self):
        self.model.requires_grad_(True)

    def weights(self):
        return {name: tensor.cpu().float().numpy().copy() for name, tensor in self.model.state_dict().items()}

    def warnings(self):
        return [record.getMessage() for record in self.log.buffer if "undo or amplify" in record.getMessage()]

    def close(self):
        return self.weights() if self.exchange.close() else None

    def train_until_stopped(self, steps, scale, habit=None):
        try:
            self.train(steps, scale, habit)
        except ValueError as error:
            return str(error)
        return ""

    # ---- ways to load weights

    def load_state_dict(self, seed):
        self.model.load_state_dict(values(seed))

    def load_weights(self, seed):
        self.exchange.load_weights([torch.cat(list(values(seed).values()))])

    def load_head(self, seed):
        self.model.head.load_state_dict({"weight": values(seed)["head.weight"]})

    def edit_state_dict(self):
        state = self.model.head.state_dict()
        state["weight"][7] = 50
        self.model.head.load_state_dict(state)

    def save(self):
        self.saved = copy.deepcopy((self.model.state_dict(), self.exchange.state_dict(), self.exchange.steps))

    def restore(self):
        weights, state, steps = self.saved
        self.exchange.counter.continue_at(steps)
        self.exchange.load_state_dict(state)
        self.model.load_state_dict(weights)

    # ---- other ways to change weights

    def follow_body(self):
        self.model.head.weight.data.lerp_(self.model.body.weight.data, 0.1)

    def reset(self):
        self.model.head.weight.data.zero_()

    def clip(self):
        self.model.head.weight.data.clamp_(-0.5, 0.5)

    def prune(self):
        self.model.body.weight.detach()[::2] = 0

    def clip_by_loading(self):
        self.model.head.load_state_dict({"weight": self.model.head.weight.clamp(-0.5, 0.5)})

    def perturb_and_restore(self):
        for parameter in self.model.parameters():
            parameter.detach().add_(parameter.grad).sub_(parameter.grad)

    def evaluate_other_weights(self):
        own = copy.deepcopy(self.model.state_dict())
        self.load_state_dict(9)
        self.model.load_state_dict(own)
