"""Training patterns with state besides the weights. Arguments: a pattern, and optionally a fault for step 20.

Each pattern builds its modules and returns a function that takes one training step. If its docstring names a public
repository, that repository trains this way. `SIGNALS` maps each fault, rank and point in the step to a signal.
"""

import collections
import copy
import os
import queue
import random
import signal
import sys
import threading
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy, normalize, one_hot
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

dist.init_process_group("gloo")
rank, pattern, fault = dist.get_rank(), sys.argv[1], "".join(sys.argv[2:])
STEPS, FAULT_STEP, BATCH, WIDTH = 26, int(os.environ.get("FAULT_STEP", "20")), 12, 6
SIGNALS = {
    ("kill", 1, "begin"): signal.SIGKILL,
    ("kill_of_first", 0, "begin"): signal.SIGKILL,
    ("late_kill", 0, "backward"): signal.SIGKILL,
    ("stop", 0, "begin"): signal.SIGTERM,
    ("stop", 1, "begin"): signal.SIGTERM,
    ("kill_and_stop", 1, "begin"): signal.SIGKILL,
    ("kill_and_stop", 0, "backward"): signal.SIGTERM,
}
results, step, passes = [], 0, 0


def fail_once(moment):
    if step == FAULT_STEP and (fault, rank, moment) in SIGNALS and not (mark := Path(f"fault-{rank}")).exists():
        mark.touch()
        os.kill(os.getpid(), SIGNALS[fault, rank, moment])


def network(hidden=16, norm=nn.Identity):
    return nn.Sequential(nn.Linear(WIDTH, hidden), norm(hidden), nn.Tanh(), nn.Dropout(0.1), nn.Linear(hidden, WIDTH))


def kept(module):
    results.append(module)
    return module


def prepare(module, *further):
    return DistributedDataParallel(kept(module)), torch.optim.SGD([*module.parameters(), *further], 0.05, momentum=0.9)


def backward(optimizer, loss):
    fail_once("backward")
    optimizer.zero_grad()
    loss.backward()


def descend(optimizer, loss):
    backward(optimizer, loss)
    optimizer.step()


def usual(module, criterion=cross_entropy, further=()):
    model, optimizer = prepare(module, *further)
    return lambda x, y: descend(optimizer, criterion(model(x), y))


def gathered(tensor):
    dist.all_gather(parts := [torch.empty_like(tensor) for _ in range(2)], tensor)
    return torch.cat(parts)


def rows_of_batch():
    return torch.arange(BATCH) + step % 4 * BATCH


# ---- patterns from public repositories


def momentum_contrast(keys=96):
    """MoCo (facebookresearch/moco): the forward pass updates a momentum encoder and a queue of keys."""

    class Contrast(nn.Module):
        def __init__(self):
            super().__init__()
            self.online = network(norm=nn.BatchNorm1d)
            self.follower = copy.deepcopy(self.online).requires_grad_(False)
            self.register_buffer("keys", torch.randn(keys, WIDTH))
            self.register_buffer("filled", torch.tensor(0))

        def forward(self, x):
            for slow, fast in zip(self.follower.parameters(), self.online.parameters(), strict=True):
                slow.data = slow.data.lerp(fast.data, 0.1)
            query, key = normalize(self.online(x)), normalize(self.follower(x + 0.1 * torch.randn_like(x)))
            logits = query @ torch.cat([key, self.keys]).T
            self.keys[(self.filled + torch.arange(2 * BATCH)) % keys] = gathered(key)
            self.filled += 2 * BATCH
            return logits

    return usual(Contrast(), lambda logits, _: cross_entropy(logits, torch.arange(BATCH)))


def large_queue():
    """MoCo (facebookresearch/moco) with its full queue of 65,536 keys."""
    return momentum_contrast(2**16)


def sharpness_aware():
    """SAM (davda54/sam): both backward passes all-reduce, and the weight perturbation is undone by subtraction."""
    model, optimizer = prepare(network())

    def train(x, y):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        length = torch.stack([one.grad.norm() for one in model.parameters()]).norm()
        shifts = {one: one.grad * 0.05 / length for one in model.parameters()}
        for one, shift in shifts.items():
            one.data += shift
        backward(optimizer, cross_entropy(model(x), y))
        for one, shift in shifts.items():
            one.data -= shift
        optimizer.step()

    return train


def image_pool():
    """junyanz/pytorch-CycleGAN-and-pix2pix: the discriminator sees earlier fakes, kept in a list outside any module."""
    (generator, of_generator), (critic, of_critic), pool = prepare(network()), prepare(network()), []

    def train(x, y):
        descend(of_generator, (critic(fake := generator(x)) - 1).square().mean())
        pool.append(fake.detach())
        shown = pool.pop(random.randrange(5)) if len(pool) == 5 else pool[-1]
        real, false = critic(torch.cat([x.sin(), shown])).split(BATCH)
        descend(of_critic, (real - 1).square().mean() + false.square().mean())

    return train


def center_loss():
    """KaiyangZhou/pytorch-center-loss: the loss has parameters outside DDP, with their own optimizer."""
    (model, optimizer), centers = prepare(network()), kept(nn.Embedding(WIDTH, WIDTH))
    of_centers = torch.optim.Adam(centers.parameters(), 0.05)

    def train(x, y):
        of_centers.zero_grad()
        descend(optimizer, cross_entropy(output := model(x), y) + 0.1 * (output - centers(y)).square().mean())
        centers.weight.grad.data *= 10
        of_centers.step()

    return train


def learned_loss_weights():
    """Mikoto10032/AutomaticWeightedLoss: the model's optimizer also updates parameters outside DDP."""

    class Weighted(nn.Module):
        def __init__(self):
            super().__init__()
            self.logs = nn.Parameter(torch.zeros(2))

        def forward(self, output, y):
            return (torch.stack([cross_entropy(output, y), output.square().mean()]) / self.logs.exp() + self.logs).sum()

    return usual(network(), criterion := kept(Weighted()), criterion.parameters())


def average_in_buffers():
    """CompVis/latent-diffusion: a separate module of another class keeps the EMA of the weights in its buffers."""
    descent, average = usual(net := network()), kept(nn.Module())
    for number, parameter in enumerate(net.parameters()):
        average.register_buffer(f"mean_{number}", parameter.detach().clone())
    average.register_buffer("updates", torch.tensor(0))

    def train(x, y):
        descent(x, y)
        average.updates += 1
        for mean, parameter in zip(average.buffers(), net.parameters(), strict=False):
            mean += (parameter.detach() - mean) * max(0.1, 1 / average.updates)

    return train


def memory_bank():
    """zhirongw/lemniscate.pytorch: the backward pass writes the features to a memory bank outside DDP."""
    bank = kept(nn.Module())
    bank.register_buffer("features", torch.randn(4 * BATCH, WIDTH))

    class Similarity(torch.autograd.Function):
        @staticmethod
        def forward(context, features):
            context.save_for_backward(features)
            return features @ bank.features.T

        @staticmethod
        def backward(context, gradient):
            result = gradient @ bank.features
            bank.features[rows_of_batch()] = normalize(bank.features[rows_of_batch()] + context.saved_tensors[0])
            return result

    return usual(network(), lambda output, _: cross_entropy(Similarity.apply(output), rows_of_batch()))


def gradient_filter():
    """ironjr/grokfast: a dictionary outside any module holds a moving average of the gradients."""
    (model, optimizer), means = prepare(network()), collections.defaultdict(float)

    def train(x, y):
        backward(optimizer, cross_entropy(model(x), y))
        for name, parameter in model.named_parameters():
            means[name] = 0.9 * means[name] + 0.1 * parameter.grad
            parameter.grad = parameter.grad + means[name]
        optimizer.step()

    return train


def codebook():
    """rosinality/vq-vae-2-pytorch: the forward pass all-reduces an update and applies it to a buffer via `.data`."""

    class Quantizer(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("codes", torch.randn(8, WIDTH))

        def forward(self, x):
            chosen = one_hot(torch.cdist(x.detach(), self.codes).argmin(1), 8).float()
            error = chosen @ self.codes - x.detach()
            dist.all_reduce(pull := chosen.T @ error)
            self.codes.data.sub_(pull, alpha=0.02)
            return x + error

    return usual(nn.Sequential(network(), Quantizer(), network()))


def annealed_margin():
    """clcarwin/sphereface_pytorch: the loss module counts its calls to anneal the margin."""

    class Margin(nn.Module):
        calls = 0

        def forward(self, output, y):
            self.calls += 1
            return cross_entropy(output - one_hot(y, WIDTH) * self.calls / STEPS, y)

    return usual(network(), Margin())


def loss_aware_sampler():
    """openai/improved-diffusion: a NumPy array of all-gathered losses determines which noise levels are sampled."""
    (model, optimizer), history = prepare(network()), np.ones(10)

    def train(x, y):
        levels = torch.from_numpy(np.random.choice(10, BATCH, p=history / history.sum()))
        noise = torch.randn_like(x)
        losses = (model(x + noise * levels[:, None]) - noise).square().mean(1)
        for level, loss in zip(gathered(levels), gathered(losses.detach()), strict=True):
            history[level.item()] = loss.item()
        descend(optimizer, losses.mean())

    return train


def temporal_targets():
    """shengliu66/ELR: the loss module keeps a moving average of each sample's predictions in an attribute."""

    class Regularized(nn.Module):
        def __init__(self):
            super().__init__()
            self.earlier = torch.zeros(4 * BATCH, WIDTH)

        def forward(self, output, y):
            rows, predicted = rows_of_batch(), output.softmax(1)
            self.earlier[rows] = self.earlier[rows].lerp(predicted.detach(), 0.3)
            return cross_entropy(output, y) - (self.earlier[rows] * predicted).mean()

    return usual(network(), Regularized())


def two_averages():
    """pytorch/pytorch, torch.optim.swa_utils: an EMA of the weights, and an SWA average that starts late."""
    descent, utilities = usual(net := network()), torch.optim.swa_utils
    moving = kept(utilities.AveragedModel(net, multi_avg_fn=utilities.get_ema_multi_avg_fn(0.9)))
    late = kept(utilities.AveragedModel(net))

    def train(x, y):
        descent(x, y)
        for average in (moving, late) if step > 17 else (moving,):
            average.update_parameters(net)

    return train


def spectral_norm():
    """pytorch/pytorch, torch.nn.utils.spectral_norm: a hook runs a power iteration on buffers and sets `weight`."""
    return usual(nn.Sequential(network(), nn.utils.spectral_norm(nn.Linear(WIDTH, WIDTH))))


# ---- other patterns


def plain():
    return usual(network(norm=nn.BatchNorm1d))


def recomputed_activations():
    """Activation checkpointing updates the BatchNorm statistics again, after the first bucket's all-reduce began."""

    class Recomputing(nn.Sequential):
        def forward(self, x):
            return self[1](checkpoint(self[0], x, use_reentrant=False))

    return usual(Recomputing(network(norm=nn.BatchNorm1d), network(2**15)))


def adapters_and_metric():
    """Third-party modules: a frozen Llama with LoRA adapters, and a torchmetrics metric."""
    import peft
    import torchmetrics
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=WIDTH, **sizes))
    model, optimizer = prepare(peft.get_peft_model(llama, peft.LoraConfig()))
    metric = kept(torchmetrics.ConfusionMatrix("multiclass", num_classes=WIDTH))
    metric.persistent(True)

    def train(x, y):
        descend(optimizer, (output := model(y[None], labels=y[None])).loss)
        metric.update(output.logits[0], y)

    return train


def average_on_rank_0():
    descent = usual(net := network(norm=nn.BatchNorm1d))
    average = kept(copy.deepcopy(net)) if rank == 0 else nn.Module()

    def train(x, y):
        descent(x, y)
        for name, mean in average.state_dict().items():
            mean.copy_(0.9 * mean + 0.1 * net.state_dict()[name])

    return train


def hidden_state():
    class Recurrent(nn.LSTMCell):
        state = None

        def forward(self, x):
            global passes
            passes += 1
            self.state = super().forward(x / passes, self.state and tuple(one.detach() for one in self.state))
            return self.state[0]

    class Centered(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(2**12, WIDTH))

        def forward(self, output, y):
            loss = cross_entropy(output - self.center[0], y)
            dist.all_reduce(mean := output.detach().mean(0).repeat(2**12, 1))
            self.center = self.center.lerp(mean, 0.1)
            return loss

    return usual(Recurrent(WIDTH, WIDTH), kept(Centered()))


def local_perturbation(hidden=16):
    model, optimizer = prepare(network(hidden))

    def train(x, y):
        with model.no_sync():
            backward(optimizer, cross_entropy(model(x), y))
        homes = {one: one.data for one in model.parameters()}
        for one in homes:
            one.data = one.data + 0.01 * one.grad
        backward(optimizer, cross_entropy(model(x), y))
        for one, home in homes.items():
            one.data = home
        optimizer.step()

    return train


def large_perturbation():
    return local_perturbation(2**15)


def counter_in_hook():
    """gosgd cannot find state in a hook's closure. Only comparing the recomputed loss with the original reveals it."""
    net, calls = network(), []
    net.register_forward_hook(lambda _, inputs, output: calls.append(0) or output / len(calls))
    return usual(net)


def noise_in_thread():
    def augment(rows):
        time.sleep(0.005)
        return torch.randn(BATCH, WIDTH)

    descent, ready = usual(nn.Linear(WIDTH, WIDTH)), queue.Queue(3)
    batches = iter(DataLoader(range(STEPS), collate_fn=augment))
    thread = threading.Thread(target=lambda: [ready.put(one) for one in batches], daemon=True)

    def train(x, y):
        if not step:
            thread.start()
        if step == 5 and Path("fault-1").exists():
            threading.Thread(target=lambda: 1 / 0).start()
        descent(x + ready.get(), y)

    return train


torch.manual_seed(0)
data, train_step = torch.randn(2, 4, BATCH, WIDTH)[rank], globals()[pattern]()
for seed in (torch.manual_seed, random.seed, np.random.seed):
    seed(rank)
for step in range(STEPS):
    fail_once("begin")
    train_step(data[step % 4], data[step % 4].argmax(1))
torch.save(nn.ModuleList(results).state_dict(), f"result-{rank}.pt")
