"""The metrics of a loop's `eval_data` equal a plain computation on all held-out samples, or the job stops."""

import math
from pathlib import Path

import pytest
import torch
from support.commands import main
from support.loop_jobs import summary, train, weights

LOOP = """
import math
import torch
from torch.nn import functional
from torch.utils.data import DataLoader, Subset, TensorDataset

def held_out():
    generator = torch.Generator().manual_seed(0)
    tokens, lengths = torch.randint(5, (23, 8), generator=generator), torch.randint(9, (23, 1), generator=generator)
    lengths[:4] = 0  # whole batches of padding
    return tokens, tokens.roll(1, 1).masked_fill(torch.arange(8) >= lengths, -100)

def evaluate(model, batch):
    tokens, targets = batch
    loss = functional.cross_entropy(model(tokens).transpose(1, 2), targets)
    return {"loss": (loss, (targets != -100).sum()), "length": (targets != -100).sum(1).double().mean()}

def main(worker, batch_size, slices=False):
    model = torch.nn.Embedding(5, 5).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    data = TensorDataset(*held_out())
    if slices:
        data = Subset(data, range(worker.global_rank, 22, worker.world_size))
    model = worker.attach(
        model,
        optimizer,
        evaluate=evaluate,
        eval_data=DataLoader(data, batch_size),
        derived_metrics=lambda means: {"perplexity": math.exp(means["loss"])},
    )
    for _ in worker.steps():
        optimizer.zero_grad()
        functional.cross_entropy(model(torch.randint(5, (4,))), torch.randint(5, (4,))).backward()
        optimizer.step()
"""


@pytest.fixture(autouse=True)
def loop_file(jobs_in_working_directory):
    Path("padded.py").write_text(LOOP)


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 4, 100])
@pytest.mark.parametrize("method", ["fully_sync", "gosgd"])
@pytest.mark.in_ci("fully_sync-4")
def test_a_mean_over_tokens_and_its_perplexity_do_not_depend_on_the_batch_size(method, batch_size):
    train("run", f"loop={{name: 'padded:main', batch_size: {batch_size}}}", f"exchange.method={method}")
    exec(LOOP, module := {})
    tokens, targets = module["held_out"]()
    is_token = targets != -100
    log_probabilities = weights("run")["weight"][tokens[is_token]].log_softmax(1)
    loss = -log_probabilities[torch.arange(is_token.sum()), targets[is_token]].mean().item()
    expected = {"loss": loss, "perplexity": math.exp(loss), "length": is_token.sum().item() / 23}
    assert {name: summary("run")[name] for name in expected} == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fully_sync", "gosgd"])
@pytest.mark.in_ci("fully_sync")
def test_workers_that_pass_their_own_slices_are_stopped(method, capfd):
    loop = "loop={name: 'padded:main', batch_size: 4, slices: true}"
    assert main(["train", "loop.yaml", "run.dir=run", loop, f"exchange.method={method}"]) == 2
    error = capfd.readouterr().err
    assert "pass all held-out samples as eval_data" in error and "different_held_out_data" in error
