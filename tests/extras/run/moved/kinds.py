"""Runs many kinds of training in float64, one after another. The arguments select kinds by name (default: all).

Each kind saves its weights, its logged values, and the number of samples that its model computed in the last step. If
the environment variable SLOW is set, rank 1 takes five times as long per sample as the other ranks.
"""

import collections
import contextlib
import contextvars
import dataclasses
import os
import random
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
RANK, RANKS, BATCH = dist.get_rank(), dist.get_world_size(), 16
ROW_S = float(os.environ.get("SLOW", 0)) * (5 if RANK == 1 else 1)
STEPS = 14 if ROW_S else 8
KINDS, rows, now = {}, collections.Counter(), {"step": 0}


def kind(train):
    KINDS[train.__name__] = train
    return train


class Work(nn.Linear):
    """The first layer of each model. It counts the samples that this rank computes, and sleeps for each one."""

    def __init__(self, inputs=6, outputs=12, dim=0):
        super().__init__(inputs, outputs)
        self.dim = dim

    def forward(self, x):
        rows[now["step"]] += x.shape[self.dim]
        time.sleep(ROW_S * x.shape[self.dim])
        return super().forward(x).tanh()


class Net(nn.Module):
    """A model with the layers `first` and `last`, whose forward pass is the given function `compute`."""

    def __init__(self, compute=lambda net, x: net.last(net.first(x)), dim=0, **modules):
        super().__init__()
        self.first, self.last, self.compute = Work(dim=dim), nn.Linear(12, 4), compute
        for name, module in modules.items():
            setattr(self, name, module)

    def forward(self, *inputs, **named_inputs):
        return self.compute(self, *inputs, **named_inputs)


def steps():
    for step in range(STEPS):
        now["step"] = step
        yield step


def train(net, loss_of, others=(), **options):
    """Train `net` with DDP on `loss_of(ddp_model, step, inputs, labels)`, and return the weights and losses."""
    model = DistributedDataParallel(net, **options)
    optimizer = torch.optim.SGD([*net.parameters(), *(one for other in others for one in other.parameters())], 0.1, 0.9)
    logs = []
    for step in steps():
        x = torch.randn(BATCH, 6, generator=data)
        loss = loss_of(model, step, x, x[:, :4].argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        logs.append(loss.item())
    return [net.state_dict(), *(other.state_dict() for other in others)], logs


def classify(model, step, x, y):
    return functional.cross_entropy(model(x), y)


def its_own_loss(model, step, x, y):
    return model(x, y)


# ---- the script computes the loss from the outputs of the whole batch


@kind
def dice():
    def loss_of(model, step, x, y):
        found, wanted = model(x).sigmoid(), functional.one_hot(y, 4)
        return 1 - 2 * (found * wanted).sum() / (found.sum() + wanted.sum())

    return train(Net(), loss_of)


@kind
def normalized_advantages():
    def loss_of(model, step, x, y):
        policy, values = model(x)
        advantages = (x[:, 0] - values).detach()
        advantages = (advantages - advantages.mean()) / advantages.std()
        return (values - x[:, 0]).square().mean() - (policy.log_prob(y) * advantages).mean()

    def compute(net, x):
        logits = net.last(net.first(x))
        return torch.distributions.Categorical(logits=logits, validate_args=False), logits.sum(1)

    return train(Net(compute), loss_of)


@kind
def clip():
    """A CLIP loss, which all-gathers the features of all ranks and also communicates in the backward pass."""
    from torch.distributed.nn import all_gather

    def compute(net, left, right):
        return *(functional.normalize(net.last(net.first(one))) for one in (left, right)), net.scale.exp()

    def loss_of(model, step, x, y):
        left, right, scale = model(x, x.flip(1))
        return functional.cross_entropy(
            scale * left @ torch.cat(all_gather(right)).T, torch.arange(BATCH) + RANK * BATCH
        )

    return train(Net(compute, scale=nn.Parameter(torch.tensor(1.0))), loss_of)


@kind
def late_contrastive_term():
    def loss_of(model, step, x, y):
        logits = model(x)
        return functional.cross_entropy(logits, y) + (step > 4) * (logits @ logits.T).logsumexp(1).mean()

    return train(Net(), loss_of)


@kind
def stateful_rnn():
    def compute(net, sequence, state):
        outputs, state = net.rnn(net.first(sequence), state)
        return net.last(outputs), state

    def loss_of(model, step, x, y):
        logits, new = model(torch.stack([x, x.roll(1, 1), -x]), state[0])
        state[0] = tuple(one.detach() for one in new)
        return functional.cross_entropy(logits[-1], y)

    state = [(torch.zeros(2, BATCH, 12), torch.zeros(2, BATCH, 12))]
    return train(Net(compute, dim=1, rnn=nn.LSTM(12, 12, 2)), loss_of)


@kind
def stream():
    class Stream(IterableDataset):
        def __iter__(self):
            while True:
                yield torch.randn(6, generator=data)

    batches = iter(DataLoader(Stream(), BATCH))
    return train(Net(), lambda model, *_: model(next(batches)).square().mean())


@dataclasses.dataclass
class Detections:
    boxes: torch.Tensor
    found: list


@kind
def lists_of_images():
    def compute(net, images, targets):
        logits = net.last(net.first(torch.stack([image.mean(0) for image in images])))
        return Detections(logits, [sum(logits[row, one["kinds"]].sum() for row, one in enumerate(targets))])

    def loss_of(model, step, x, y):
        images = tuple(row.expand(1 + int(label), 6) for row, label in zip(x, y, strict=True))
        output = model(images, [{"kinds": torch.arange(label), "name": f"image {label}"} for label in y.tolist()])
        return output.boxes.square().mean() + 0.01 * output.found[0]

    return train(Net(compute), loss_of)


@kind
def mixup_and_weighted_classes():
    def loss_of(model, step, x, y):
        logits, weights = model(0.7 * x + 0.3 * x.flip(0)), torch.tensor([1.0, 2, 3, 4])
        return sum(functional.cross_entropy(logits, labels, weights) for labels in (y, y.flip(0)))

    return train(Net(), loss_of)


# ---- losses inside the model


@kind
def padding_that_begins_later():
    def loss_of(model, step, x, y):
        labels = torch.stack([y, y.roll(1), y.roll(2)], 1)
        return model(x, labels.masked_fill((x[:, :3] > 0.3) & (step > 5) & (torch.arange(3) > 0), 7))

    def compute(net, x, labels):
        logits = net.last(net.first(x))
        return functional.cross_entropy(logits[..., None].expand(-1, -1, 3), labels, ignore_index=7)

    return train(Net(compute), loss_of)


@kind
def masked_mean_and_a_sum():
    def compute(net, x, mask, total):
        errors = net.last(net.first(x)).square()
        return {"mean": (errors * mask).sum() / mask.sum(), "sum": errors.sum() / total, "hits": (errors > 0.1).sum()}

    def loss_of(model, step, x, y):
        output = model(x, (x[:, :4] > -0.5).double(), total=50.0 + step)
        return output["mean"] + output["sum"] + output["hits"] / 1000

    return train(Net(compute), loss_of)


@kind
def hinge_that_is_zero_at_first():
    def compute(net, x, margin):
        logits = net.last(net.first(x))
        return logits, (logits - margin).relu().mean()

    def loss_of(model, step, x, y):
        logits, hinge = model(x, 100.0 if step < 6 else 0.0)
        return functional.cross_entropy(logits, y) + hinge

    return train(Net(compute), loss_of)


# ---- unusual autograd graphs


@kind
def two_models_in_a_row():
    second = DistributedDataParallel(nn.Sequential(nn.Tanh(), nn.Linear(4, 4)))
    return train(Net(), lambda model, step, x, y: functional.cross_entropy(second(model(x)), y), [second.module])


@kind
def two_passes_for_one_loss():
    return train(Net(), lambda model, step, x, y: functional.cosine_similarity(model(x), model(x.flip(1))).mean())


@kind
def checkpoints():
    return train(Net(lambda net, x: checkpoint(net.last, net.first(x), use_reentrant=False)), classify)


@kind
def reentrant_checkpoints():
    def compute(net, x):
        return checkpoint(net.last, checkpoint(net.first, x, use_reentrant=True), use_reentrant=True)

    return train(
        Net(compute), lambda model, step, x, y: classify(model, step, x.requires_grad_(), y), bucket_cap_mb=1e-5
    )


def with_experts(choose, **options):
    def compute(net, x):
        hidden, chosen = net.first(x), choose(x)
        for number, expert in enumerate(net.experts):
            if (own := (chosen == number).nonzero()[:, 0]).numel():
                hidden = hidden.index_add(0, own, expert(hidden[own]))
        return net.last(hidden)

    def loss_of(model, step, x, y):
        x[:, 5] = torch.arange(BATCH) * 3 // BATCH * (step % 3 > 0 or not options)
        return classify(model, step, x, y)

    return train(Net(compute, experts=nn.ModuleList(nn.Linear(12, 12) for _ in range(3))), loss_of, **options)


@kind
def experts_that_only_moved_rows_use():
    return with_experts(lambda x: x[:, 5])


@kind
def unused_experts():
    return with_experts(lambda x: x[:, 5], find_unused_parameters=True, gradient_as_bucket_view=True)


@kind
def static_graph():
    return train(Net(spare=nn.Linear(2, 2)), classify, static_graph=True)


@kind
def gan():
    generator, critic = DistributedDataParallel(Net()), DistributedDataParallel(nn.Linear(4, 1))
    optimizers = [torch.optim.Adam(one.parameters(), 0.01) for one in (generator, critic)]
    logs = []
    for _ in steps():
        noise = torch.randn(BATCH, 6, generator=data)
        fake = generator(noise)
        optimizers[1].zero_grad()
        (critic(fake.detach()).sigmoid().mean() - critic(noise[:, :4]).sigmoid().mean()).backward()
        optimizers[1].step()
        optimizers[0].zero_grad()
        (loss := -critic(fake).sigmoid().mean()).backward()
        optimizers[0].step()
        logs.append(loss.item())
    return [generator.module.state_dict(), critic.module.state_dict()], logs


def accumulate(between=lambda net: None, counts=(3, 3)):
    net = Net()
    model, optimizer, logs = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.1), []
    for step in steps():
        count = counts[RANK % 2]
        for number in range(count):
            x = torch.randn(BATCH, 6, generator=data)
            with model.no_sync() if number < count - 1 else contextlib.nullcontext():
                (loss := classify(model, step, x, x[:, :4].argmax(1))).backward()
            between(net)
            logs.append(loss.item())
        optimizer.step()
        optimizer.zero_grad()
        rows[step] //= count
    return [net.state_dict()], logs


@kind
def accumulation():
    return accumulate()


@kind
def accumulation_that_differs_between_ranks():
    return accumulate(counts=(2, 3))


@kind
def pass_on_one_rank_only():
    def loss_of(model, step, x, y):
        if step % 4 == RANK and step < STEPS - 1:
            with model.no_sync():
                model(x[:8]).sum().item()
        return classify(model, step, x, y)

    return train(Net(), loss_of)


@kind
def large_output_that_is_read_late():
    def compute(net, x, y):
        logits = net.wide(net.first(x))
        return logits, functional.cross_entropy(logits, y)

    def loss_of(model, step, x, y):
        if step == 5:
            seen.append(last[0].square().mean().item())  # read an output that was computed with older weights
        if step == 4:
            torch.save(getattr(last[0], "_missing", None) is not None, f"has-missing-rows-{RANK}.pt")
        last[0], loss = model(x, y)
        kept.extend([last[0]] * (step == 2))
        return loss + last[0].square().mean() if step == 6 else loss

    last, seen, kept = [None], [], []
    net = Net(compute, wide=nn.Linear(12, 4096))
    weights, logs = train(net, loss_of, find_unused_parameters=True)
    return weights, [*logs, *seen, float(kept[0].detach().numpy().sum())]


# ---- the forward pass has side effects or mixes samples, so only submodules are load-balanced


@kind
def auxiliary_loss_in_an_attribute():
    def compute(net, x):
        net.balance = (hidden := net.first(x)).mean(0).square().sum()
        return net.last(hidden)

    return train(Net(compute), lambda model, *batch: classify(model, *batch) + model.module.balance)


@kind
def features_from_a_hook():
    def loss_of(model, step, x, y):
        features.clear()
        return classify(model, step, x, y) + features[0].var(0).mean() + len(features)

    net, features = Net(), []
    net.first.register_forward_hook(lambda module, inputs, output: features.append(output))
    return train(net, loss_of)


@kind
def hook_that_records_later():
    def record(module, inputs, output):
        if now["step"] == 5:
            features["hidden"] = output

    def loss_of(model, step, x, y):
        return classify(model, step, x, y) + (features["hidden"].var(0).mean() if step == 5 else 0)

    net, features = Net(), {}
    net.first.register_forward_hook(record)
    return train(net, loss_of)


@kind
def hooks_that_the_first_pass_installs():
    """The hooks collect outputs in a context variable, as in transformers' Mixtral and LLaVA."""

    def compute(net, x):
        if not hasattr(net, "has_hooks"):
            net.has_hooks = True
            net.block[0].register_forward_hook(lambda module, inputs, output: collector.get()["hidden"].append(output))
        token = collector.set(collected := {"hidden": []})
        logits = net.last(net.block(net.first(x)))
        collector.reset(token)
        return logits * sum(hidden.square().mean() for hidden in collected["hidden"])

    collector = contextvars.ContextVar("collector")
    return train(Net(compute, block=nn.Sequential(nn.Linear(12, 12))), classify)


def with_codebook(begins_at, reduces=False):
    def compute(net, x):
        hidden = net.first(x)
        if now["step"] >= begins_at:
            mean = hidden.detach().mean(0)
            if reduces:
                dist.all_reduce(mean)
            net.center.data.lerp_(mean, 0.3)
        return net.last(hidden - net.center)

    net = Net(compute)
    net.register_buffer("center", torch.zeros(12))
    weights, logs = train(net, classify)
    return [{**weights[0], "center": None if RANK else weights[0]["center"]}], logs


@kind
def codebook_in_a_buffer():
    return with_codebook(0)


@kind
def codebook_that_begins_later():
    return with_codebook(5)


@kind
def all_reduce_that_begins_later():
    return with_codebook(5, reduces=True)


@kind
def rows_that_mix_later():
    def compute(net, x):
        hidden = net.first(x)
        return net.last(hidden - hidden.mean(0) if now["step"] > 4 else hidden)

    return train(Net(compute), classify)


@kind
def contrastive_weight_that_begins_at_zero():
    def compute(net, x, y, weight):
        logits = net.last(net.first(x))
        return functional.cross_entropy(logits, y) + weight * (logits @ logits.T).logsumexp(1).mean()

    return train(Net(compute), lambda model, step, x, y: model(x, y, max(0.0, step - 5.0)))


@kind
def gradients_that_mix():
    def compute(net, x):
        hidden = net.first(x)
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient - gradient.mean(0))
        return net.last(hidden)

    return train(Net(compute), classify)


@kind
def number_read_in_the_pass():
    def compute(net, x):
        hidden = net.first(x)
        means.append(hidden.mean().item())
        return net.last(hidden)

    means = []
    weights, logs = train(Net(compute), classify)
    return weights, logs + means


@kind
def setting_of_each_rank():
    def loss_of(model, step, x, y):
        model.module.factor = 1.0 + RANK * (step > 4)
        return classify(model, step, x, y)

    return train(Net(lambda net, x: net.last(net.factor * net.first(x))), loss_of)


# ---- load balancing is impossible


@kind
def gradient_penalty_that_begins_later():
    def loss_of(model, step, x, y):
        loss = classify(model, step, x.requires_grad_(), y)
        if step > 4:
            loss = loss + torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
        return loss

    return train(Net(), loss_of)


@kind
def weight_from_a_gradient():
    def loss_of(model, step, x, y):
        loss = classify(model, step, x, y)
        if step > 4:
            loss = loss / (0.1 + torch.autograd.grad(loss, model.module.last.weight, retain_graph=True)[0].norm())
        return loss

    return train(Net(), loss_of)


@kind
def hook_on_a_gradient():
    net = Net()
    for parameter in net.parameters():
        parameter.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
    return train(net, classify)


@kind
def single_rows():
    return train(Net(), lambda model, step, x, y: classify(model, step, x[:1], y[:1]))


@kind
def clipping_before_the_sum():
    return accumulate(lambda net: nn.utils.clip_grad_norm_(net.parameters(), 0.05))


# ---- random models

APART = [
    lambda hidden, y: hidden.tanh(),
    lambda hidden, y: functional.layer_norm(hidden, (12,)),
    lambda hidden, y: hidden * hidden.softmax(1),
    lambda hidden, y: hidden.cumsum(1) / 3,
    lambda hidden, y: hidden + y[:, None] / 4,
    lambda hidden, y: (hidden.view(-1, 3, 4) @ hidden.view(-1, 4, 3)).flatten(1).repeat(1, 2)[:, :12] + hidden,
]
TOGETHER = [
    lambda hidden, y: hidden - hidden.mean(0),
    lambda hidden, y: hidden / hidden.detach().abs().max(),
    lambda hidden, y: hidden + 1e-4 * hidden.roll(1, 0),
    lambda hidden, y: hidden * len(hidden) / BATCH,
    lambda hidden, y: hidden + torch.arange(len(hidden))[:, None] / 100,
    lambda hidden, y: (hidden @ hidden.T).softmax(1) @ hidden,
    lambda hidden, y: hidden + (hidden.mean(0) - hidden.mean(0).detach()),
]
ENDS = [
    lambda logits, y: logits,
    lambda logits, y: functional.cross_entropy(logits, y),
    lambda logits, y: functional.cross_entropy(logits, y, reduction="sum") / 16,
    lambda logits, y: functional.cross_entropy(logits, y, reduction="none"),
    lambda logits, y: logits.square().mean(0),
    lambda logits, y: logits.T,
]


def random_model(seed):
    """Train a randomly composed model. If the seed is odd, one of its operations mixes the samples of a batch."""
    choices = random.Random(seed)
    layers = choices.choices(APART, k=choices.randint(1, 3)) + choices.choices(TOGETHER, k=seed % 2)
    choices.shuffle(layers)
    end = choices.choice(ENDS)

    def compute(net, x, y):
        hidden = net.first(x)
        for layer in layers:
            hidden = layer(hidden, y)
        return end(net.last(hidden), y)

    weights, logs = train(Net(compute), lambda model, step, x, y: model(x, y).square().mean().sqrt())
    return weights, logs


for name in sys.argv[1:] or KINDS:
    torch.manual_seed(0)
    data = torch.Generator().manual_seed(RANK)
    rows.clear()
    weights, logs = random_model(int(name)) if name.isdigit() else KINDS[name]()
    torch.save({"weights": weights, "logs": logs, "rows": rows[STEPS - 1]}, f"{name}-{RANK}.pt")
    dist.barrier()
dist.destroy_process_group()
