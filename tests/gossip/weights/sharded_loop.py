"""Training loop of test_sharded_replicas.py: two replicas of two ranks; prints one JSON line per rank."""

import copy
import json

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gosgd

dist.init_process_group("gloo")
rank = dist.get_rank()
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
torch.manual_seed(0)
# The widths are odd, so the two ranks' shards differ in size and FSDP2 pads them.
plain = nn.Sequential(nn.Linear(20, 33), nn.ReLU(), nn.Linear(33, 33), nn.ReLU(), nn.Linear(33, 5))
generators = [torch.Generator().manual_seed(100 + one) for one in range(4)]


def loss_of(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(inputs), inputs[:, :5].argmax(1))


def train(method: str, steps: int, steps_together: int = 0, **options: object) -> dict[str, object]:
    """Train with `method`. The first `steps_together` steps run in lockstep, so every replica sends and receives."""
    model = copy.deepcopy(plain)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(1 + rank // 2)  # the exchange must synchronize these different initial weights
    for layer in model[:4:2]:
        fully_shard(layer, mesh=mesh["shard"])
    fully_shard(model, mesh=mesh["shard"])  # shards the last layer, which stays unsharded after a forward pass
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    held_out = torch.randn(1000, 20, generator=torch.Generator().manual_seed(5))
    with torch.no_grad():
        loss_of(model, held_out)
    reference = copy.deepcopy(plain)
    reference_optimizer = torch.optim.SGD(reference.parameters(), lr=0.1, momentum=0.5)
    with gosgd.attach(model, optimizer, method=method, **options) as exchange:
        for step in range(steps):
            if step < steps_together:
                dist.barrier()
            batches = [torch.randn(32, 20, generator=generator) for generator in generators]
            loss_of(model, batches[rank]).backward()
            optimizer.step()
            optimizer.zero_grad()
            if method == "fully_sync":
                loss_of(reference, torch.cat(batches)).backward()
                reference_optimizer.step()
                reference_optimizer.zero_grad()
        with torch.no_grad():
            loss_of(model, held_out)
        exchange.counter.total_steps = lambda earlier: 10 + rank  # as if another replica had stepped meanwhile
        assert exchange.progress(100) == exchange.progress(100) == torch.tensor((10 + rank // 2 * 2) / 100)
        exchange.counter.total_steps = exchange.view.total_steps
    result = {"holds_consensus": exchange.holds_consensus, "loss": float(loss_of(model, held_out)), **exchange.stats()}
    model.reshard()
    with torch.no_grad():
        whole = copy.deepcopy(plain)
        for present, parameter in zip(whole.parameters(), model.parameters(), strict=True):
            present.copy_(parameter.full_tensor())
        result["difference_to_full_weights"] = abs(float(loss_of(whole, held_out)) - result["loss"])
    if method == "fully_sync":
        pairs = zip(model.parameters(), reference.parameters(), strict=True)
        result["distance"] = max(float((one.full_tensor() - other).abs().max()) for one, other in pairs)
    return result


def second_model_apart() -> float:
    """Train two models with `fully_sync`, and return the largest difference between the second model's replicas."""
    models = [fully_shard(nn.Linear(20, 5), mesh=mesh["shard"]) for _ in range(2)]
    optimizer = torch.optim.SGD([parameter for model in models for parameter in model.parameters()], lr=0.1)
    with gosgd.attach(models, optimizer, method="fully_sync"):
        for _ in range(3):
            inputs = torch.randn(32, 20, generator=generators[rank])
            sum(loss_of(model, inputs) for model in models).backward()
            optimizer.step()
            optimizer.zero_grad()
        largest = models[1].weight.full_tensor().detach().clone()
        smallest = largest.clone()
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        dist.all_reduce(smallest, dist.ReduceOp.MIN)
    return float((largest - smallest).max())


for method, options, complaint in (
    (
        "none",
        {},
        "got the method none, which does not support a model sharded with fully_shard, "
        "expected the method async_diloco",
    ),
    ("gosgd", {"job": gosgd.Job.from_environment()}, "job= cannot be used with a model sharded with fully_shard"),
):
    try:
        train(method, 1, **options)
    except ValueError as error:
        assert complaint in str(error), error
    else:
        raise AssertionError("expected a refusal")
print(
    json.dumps(
        {
            "rank": rank,
            "fully_sync": train("fully_sync", 10),
            "persyn": train("persyn", 40, tau=5),
            "easgd": train("easgd", 40, tau=5),
            "gosgd": train("gosgd", 120 if rank < 2 else 90, steps_together=30, rho=0.4),
            "async_diloco": train("async_diloco", 120 if rank < 2 else 90, period=5),
            "second_model_apart": second_model_apart(),
        }
    )
    + "\n",
    end="",
    flush=True,
)
dist.destroy_process_group()
