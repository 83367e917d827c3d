"""`balanced_sync` workers with fault injection, and a single-process reference implementation."""

import os
import signal
import threading

import numpy as np
import torch
from support.remote_objects import process_state, until
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import gosgd
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError, QuorumGroup

SAMPLES = 24


class Tokens(nn.Module):
    """A token predictor with a gradient bucket that is ready early, and a layer that only some samples use."""

    def __init__(self, reentrant=False, vocabulary=20):
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, 8)
        self.rare = nn.Linear(8, 8)
        self.hidden = nn.Linear(8, 400)
        self.wide = nn.Linear(400, 400)
        self.head = nn.Linear(400, 20)
        self.register_buffer("table", torch.linspace(0, 1, 8))
        self.reentrant = reentrant

    def forward(self, tokens):
        x = self.embedding(tokens) + self.table
        is_rare = tokens[:, 0] == 0
        if is_rare.any():
            x = x + is_rare[:, None, None] * self.rare(x)
        x = self.hidden(x).tanh()
        if self.reentrant:  # the gradient of `wide` is complete only after its second backward pass
            x = checkpoint(self.wide, checkpoint(self.wide, x, use_reentrant=True), use_reentrant=True)
        else:
            x = self.wide(x)
        return self.head(x.tanh())


def batch_of(step):
    """Return the tokens and targets of a step. The number of ignored targets (-100) differs between samples."""
    generator = torch.Generator().manual_seed(step)
    tokens = torch.randint(20, (SAMPLES, 4), generator=generator)
    lengths = torch.randint(1, 5, (SAMPLES, 1), generator=generator)
    return tokens, torch.where(torch.arange(4) < lengths, (tokens + 1) % 20, -100)


class Training:
    """A model, optimizer and scheduler in float64, so that rounding errors cannot hide a lost or repeated sample."""

    def __init__(self, seed=0, **model):
        torch.manual_seed(seed)
        self.model = Tokens(**model).double()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-3, weight_decay=0.1)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step / 10))

    def backward(self, step, samples, factor=1):
        tokens, targets = batch_of(step)
        logits = self.model(tokens[samples])
        loss = functional.cross_entropy(logits.flatten(0, 1), targets[samples].flatten(), reduction="sum")
        (factor * loss / (targets >= 0).sum()).backward()

    def update(self):
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def weights(self):
        return torch.cat([tensor.flatten() for tensor in self.model.state_dict().values()]).numpy()


def one_process(steps, samples_of=lambda step: slice(None), factor_of=lambda step: 1, **options):
    """Return the reference weights: plain PyTorch training in one process, on whole batches by default."""
    training = Training(**options)
    for step in range(steps):
        training.backward(step, samples_of(step), factor_of(step))
        training.update()
    return training.weights()


def assert_like(weights, expected):
    """Assert that all workers' weights are bitwise identical, and equal to `expected` up to rounding."""
    assert all(np.array_equal(one, weights[0]) for one in weights)
    np.testing.assert_allclose(weights[0], expected, rtol=0, atol=1e-9)


class BalancedWorker(Training):
    """A training loop with `gosgd.attach`. Each rank has different initial weights, unless `seed` is given."""

    def __init__(self, method, rank, options, seed=None, shares_scheduler=True, **model):
        super().__init__(rank if seed is None else seed, **model)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        if shares_scheduler:
            self.exchange.share(self.scheduler)
        self.rank = rank
        self.faults = {}
        self.passes = []
        self.largest_fitting = SAMPLES
        self.run_out_of_memory = out_of_gpu_memory
        self._instrument_commit()

    def plan(self, step, moment, fault):
        """Inject a fault once, at the given step and moment.

        `fault` is a signal name, `lose` or `lose alone` (a collective's result is lost), `hang`, or an integer n, which
        waits for the nth worker to join.
        """
        self.faults[step, moment] = fault

    def set_silence(self, seconds):
        """Change `silence_s`. Shorten it only around a fault, or workers on a busy machine look unresponsive."""
        self.exchange.options = self.exchange.options.model_copy(update={"silence_s": seconds})
        self.exchange._membership._detector.silence_s = seconds

    def shorten_silence_when_stopped(self, pid, step):
        def shorten():
            until(lambda: process_state(pid) == "T" and self.exchange.steps == step)
            self.set_silence(1)

        threading.Thread(target=shorten, daemon=True).start()

    def set_timeout(self, seconds):
        membership = self.exchange._membership
        membership._timeout_s = membership.group._timeout_s = seconds

    def _reach(self, moment):
        fault = self.faults.pop((self.exchange.steps, moment), None)
        if fault == "lose alone":  # lose the result only after the next rank has completed its step
            view = self.exchange.view
            until(lambda: view.status(view.newest(self.rank + 1)).step > self.exchange.steps)
        if fault in ("lose", "lose alone"):
            raise GroupBrokenError("the last message of the operation was lost")
        membership = self.exchange._membership
        regroups = membership._protocol.abort_reason
        if isinstance(fault, int):
            until(lambda: len(membership.members) == fault or membership.has_pending_joiner() or regroups())
        elif fault == "hang":
            until(lambda: self.exchange.view.status(self.exchange.view.newest(0)).step > self.exchange.steps)
        elif fault:
            os.kill(os.getpid(), getattr(signal, fault))

    def _instrument_commit(self):
        real_gather, real_barrier = QuorumGroup.gather_bytes, QuorumGroup.barrier

        def commit(group, report):
            self._reach("has the sum")
            reports = real_gather(group, report)
            self._reach("commits")
            return reports

        def barrier(group):
            real_barrier(group)
            self._reach("has formed a group")

        QuorumGroup.gather_bytes, QuorumGroup.barrier = commit, barrier

    def _pass(self, part):
        self._reach("computes")
        self.passes.append((part.step, part.samples.start, part.samples.stop))
        if part.samples.stop - part.samples.start > self.largest_fitting:
            # The first layer's gradient is computed last, so the OOM occurs after other buckets were sent.
            hook = self.model.embedding.weight.register_hook(self.run_out_of_memory)
            try:
                self.backward(part.step, part.samples)
            finally:
                hook.remove()
        self.backward(part.step, part.samples)

    def train(self, steps, largest_pass=None):
        """Train on load-balanced batches until the job has taken `steps` steps, and return the weights."""
        self.exchange.start()
        while self.exchange.steps < steps:
            self.exchange.compute_gradient(self._pass, SAMPLES, largest_pass=largest_pass)
            self.update()
            self._reach("has stepped")
        return self.weights()

    def train_on_own_batches(self, steps, no_sync=True):
        """Train like a DDP script, with two local micro-batches of 4 samples per step, and return the weights."""
        self.exchange.start()
        while self.exchange.steps < steps:
            self._reach("computes")
            first = 8 * self.rank
            if no_sync:
                with self.exchange.no_sync():
                    self.backward(self.exchange.steps, slice(first, first + 4))
            else:
                self.backward(self.exchange.steps, slice(first, first + 4))
            self.backward(self.exchange.steps, slice(first + 4, first + 8))
            self.update()
        return self.weights()

    def set(self, name, value):
        setattr(self, name, value)

    def get(self, name):
        return getattr(self, name)

    def disturb_weights(self):
        self.model.head.bias.data += 1e-3

    def stats(self):
        return self.exchange.stats()

    def close(self, stay=True):
        return self.exchange.close(stay=stay)


def out_of_gpu_memory(gradient):
    raise torch.OutOfMemoryError("CUDA out of memory")


def out_of_host_memory(gradient):
    torch.empty(1 << 60, dtype=torch.uint8)
