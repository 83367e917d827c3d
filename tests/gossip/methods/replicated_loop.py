"""Training loop of test_replicated_exchange.py: two workers of two ranks with DDP; prints one JSON line per rank."""

import copy
import json

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gosgd

dist.init_process_group("gloo")
rank = dist.get_rank()
group, _ = dist.new_subgroups(2)
generators = [torch.Generator().manual_seed(100 + one) for one in range(4)]
held_out = torch.randn(1000, 20, generator=torch.Generator().manual_seed(5))


class Narrow(nn.Linear):
    """A bfloat16 layer, of which the flat vector holds a copy instead of a view."""

    def forward(self, x):
        return super().forward(x.bfloat16()).float()


def new_model(plain=False):
    torch.manual_seed(0)
    if plain:
        return nn.Sequential(nn.Linear(20, 33), nn.ReLU(), nn.Linear(33, 5))
    return nn.Sequential(nn.Linear(20, 33), nn.BatchNorm1d(33), nn.ReLU(), Narrow(33, 33).bfloat16(), nn.Linear(33, 5))


def new_optimizer(model):
    # With weight decay, the momentum buffers depend on the weights.
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5, weight_decay=0.01)


def loss_of(model, inputs):
    return nn.functional.cross_entropy(model(inputs), inputs[:, :5].argmax(1))


def update(model, optimizer, inputs):
    optimizer.zero_grad()
    loss_of(model, inputs).backward()
    optimizer.step()


def assert_equal_in_group(model, optimizer):
    tensors = [*model.state_dict().values(), *(state["momentum_buffer"] for state in optimizer.state.values())]
    own = torch.cat([tensor.double().flatten() for tensor in tensors])
    first = own.clone()
    dist.broadcast(first, group=group, group_src=0)
    torch.testing.assert_close(own, first, rtol=0, atol=0, equal_nan=True)


def train(method, steps, diverge_at=None, steps_together=0, **options):
    """Train with `method`. The first `steps_together` steps run in lockstep, so that every worker receives messages."""
    model = new_model()
    with torch.no_grad():
        model[0].weight.mul_(1 + rank // 2)  # the exchange must synchronize these different initial weights
    wrapped = DistributedDataParallel(model, process_group=group)
    optimizer = new_optimizer(model)
    with gosgd.attach(
        model, optimizer, method=method, process_group=group, allow=["low_precision_weights"], **options
    ) as exchange:
        for step in range(steps):
            if step < steps_together:
                dist.barrier()
            inputs = torch.randn(32, 20, generator=generators[rank])
            update(wrapped, optimizer, inputs * float("nan") if step == diverge_at and rank == 3 else inputs)
            assert_equal_in_group(model, optimizer)
        own = copy.deepcopy(model.state_dict())
        with exchange.consensus_weights():
            assert_equal_in_group(model, optimizer)
        assert all(torch.equal(own[name], tensor) for name, tensor in model.state_dict().items())
        result = {"steps": exchange.steps, **exchange.stats()}
    assert_equal_in_group(model, optimizer)
    loss = loss_of(model.eval(), held_out).item()
    return result | {"holds_consensus": exchange.holds_consensus, "loss": loss, "bytes": exchange.flat.vector.nbytes}


def distance_to_one_process(method, **options):
    """Return the distance to single-process training. With plain SGD, averaging weights equals averaging gradients."""
    model, reference = new_model(plain=True), new_model(plain=True)
    optimizer, reference_optimizer = (torch.optim.SGD(one.parameters(), lr=0.1) for one in (model, reference))
    exchange = gosgd.build(method, model, process_group=group, **options)
    wrapped = exchange.wrap(model)
    for _ in range(10):
        batches = [torch.randn(32, 20, generator=generator) for generator in generators]
        gosgd.between_micro_batches(exchange)  # a script that was written for GoSGD
        update(wrapped, optimizer, batches[rank])
        exchange.step()
        update(reference, reference_optimizer, torch.cat(batches))
    exchange.close()
    pairs = zip(model.parameters(), reference.parameters(), strict=True)
    return max((one - other).abs().max().item() for one, other in pairs)


def refusal(process_group, **options):
    model = new_model()
    try:
        optimizer = new_optimizer(model)
        with gosgd.attach(model, optimizer, process_group=process_group, allow=["low_precision_weights"], **options):
            update(model, optimizer, torch.randn(32, 20, generator=generators[rank]))  # without DDP
    except ValueError as error:
        return str(error)
    return None


apart, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
results = {
    "rank": rank,
    "distances": [
        distance_to_one_process("fully_sync"),
        distance_to_one_process("persyn", tau=1),
        distance_to_one_process("matrix", schedule="ring"),
    ],
    "overlapped push-sum": train("matrix", 40, schedule=[[0.5, 0.25], [0.5, 0.75]], tau=2, overlap_steps=1),
    "rule": train("matrix", 40, schedule="ring", tau=2, rule=gosgd.Scaffold),
    "easgd": train("easgd", 40, tau=5),
    "gosgd": train("gosgd", 120 if rank < 2 else 60, diverge_at=20, steps_together=20, rho=0.5, blocks=3),
    "async_diloco": train("async_diloco", 120 if rank < 2 else 60, diverge_at=20, period=10),
    "refusals": [refusal(apart), refusal(group, peers="adaptive", rho=2), refusal(group)],
}
print(json.dumps(results) + "\n", end="", flush=True)
dist.destroy_process_group()
