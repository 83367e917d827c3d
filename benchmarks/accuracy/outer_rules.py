"""Held-out loss of `async_diloco` with the plain and with the orthogonal rule, beside DDP, in several trainings.

Four workers run in simulated time, with the period and the bits of a link of 0.01 copies per step. DDP is one model
with the whole batch. All have the same learning rate: a low one, or the best of those that were tried for DDP.
"""

import argparse
import copy
import functools
from collections.abc import Callable, Iterator
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

import gosgd
from benchmarks.accuracy import fine_tuning
from benchmarks.common import command_line, report
from benchmarks.common.worker_threads import pass_time, run_workers, start
from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import data, models
from gosgd.trainers.data.images.mnist import FashionMnistConfig
from gosgd.trainers.data.text.text_dataset import TextConfig, text
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.models.gpt import GptConfig

_WORKERS = 4
_ON_THE_LINK: dict[str, Any] = {"period": 12, "bits": 1}
RULES = {"plain": {"orthogonalize": False}, "orthogonal": {"orthogonalize": True}}
_WARM_UP = 0.05
Batch = tuple[Tensor, Tensor]


class Problem(NamedTuple):
    """A model and its data.

    Attributes:
        batches: returns endless batches, given the rank, the number of readers that divide a batch, and the seed.
    """

    model: nn.Module
    batches: Callable[[int, int, int], Iterator[Batch]]
    held_out: list[Batch]


class Case(NamedTuple):
    """One kind of training. Of several learning rates, that with the lowest loss of DDP is used."""

    title: str
    problem: Callable[[argparse.Namespace], Problem]
    optimizer: Callable[[nn.Module, float], Optimizer]
    rates: tuple[float, ...]
    steps: int


def _from_configs(model: Callable[[], nn.Module], of_readers: Callable[[int], data.Data]) -> Problem:
    def batches(rank: int, readers: int, seed: int) -> Iterator[Batch]:
        return loaded[readers].batches(rank=rank, world_size=readers, seed=seed, sampling="sharded")

    loaded = {readers: of_readers(readers) for readers in (1, _WORKERS)}
    torch.manual_seed(0)
    return Problem(model(), batches, [*loaded[1].test_batches()])


def _pretraining(given: argparse.Namespace) -> Problem:
    return _from_configs(
        lambda: models.build(GptConfig(layers=2, width=64), (32,), 256),
        lambda readers: text(TextConfig(context=32, batch_size=32 // readers, test_tokens=32 * given.held_out)),
    )


def _images(given: argparse.Namespace) -> Problem:
    config = CnnConfig(filters=[8, 16, 32], hidden=[64], normalization="batch")
    return _from_configs(
        lambda: models.build(config, (1, 28, 28), 10),
        lambda readers: data.build(FashionMnistConfig(root=given.data_root, batch_size=64 // readers)),
    )


@functools.cache
def _pretrained(name: str | None, steps: int, held_out: int) -> fine_tuning.Task:
    return fine_tuning.task_of(
        *fine_tuning.small_gpt(steps) if name is None else fine_tuning.pretrained(name), held_out
    )


def _fine_tuning(given: argparse.Namespace) -> Problem:
    def batches(rank: int, readers: int, seed: int) -> Iterator[Batch]:
        generator = torch.Generator().manual_seed(seed)
        while True:
            own = fine_tuning.sequences(task.tokens, given.sequences, generator)[rank::readers]
            yield own[:, :-1], own[:, 1:]

    task = _pretrained(given.pretrained, given.pretraining_steps, given.held_out)
    return Problem(task.model, batches, [(part[:, :-1], part[:, 1:]) for part in task.held_out.chunk(16)])


def _lora(given: argparse.Namespace) -> Problem:
    from peft import LoraConfig, inject_adapter_in_model

    problem = _fine_tuning(given)
    layers = ["input", "output"] if given.pretrained is None else "all-linear"
    torch.manual_seed(0)
    config = LoraConfig(r=8, lora_alpha=16, target_modules=layers)
    return problem._replace(model=inject_adapter_in_model(config, copy.deepcopy(problem.model)))


def _adamw(model: nn.Module, rate: float) -> Optimizer:
    return torch.optim.AdamW(model.parameters(), rate, betas=(0.9, 0.95), fused=True)


def _muon(model: nn.Module, rate: float) -> Optimizer:
    return gosgd.MuonAdamW(model, rate, betas=(0.9, 0.95))


def _sgd(model: nn.Module, rate: float) -> Optimizer:
    return torch.optim.SGD(model.parameters(), rate, momentum=0.9, weight_decay=5e-4, fused=True)


CASES = {
    "low": Case("pre-training, AdamW, low rate", _pretraining, _adamw, (1e-3,), 400),
    "best": Case("pre-training, AdamW", _pretraining, _adamw, (4e-3,), 400),
    "muon": Case("pre-training, Muon", _pretraining, _muon, (16e-3,), 400),
    "tuning_low": Case("fine-tuning, AdamW, low rate", _fine_tuning, _adamw, (3e-4,), 200),
    "tuning": Case("fine-tuning, AdamW", _fine_tuning, _adamw, (8e-3, 16e-3), 200),
    "lora": Case("fine-tuning with LoRA, AdamW", _lora, _adamw, (2e-2, 4e-2), 200),
    "cnn": Case("convolutions, SGD with momentum", _images, _sgd, (0.1,), 400),
}


def _loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    output = model(inputs)
    logits = output if isinstance(output, Tensor) else output.logits
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def _train(
    model: nn.Module, optimizer: Optimizer, batches: Iterator[Batch], steps: int, exchange: Exchange | None = None
) -> None:
    """Train with a warm-up and a linear decay to 0."""
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / (_WARM_UP * steps), 1 - step / steps)
    )
    for _ in range(steps):
        if exchange is not None:
            pass_time(exchange)
        torch.autograd.backward(_loss(model, *next(batches)))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()


@torch.no_grad()
def _held_out_loss(model: nn.Module, problem: Problem) -> float:
    model.eval()
    losses = [float(_loss(model, *batch)) for batch in problem.held_out]
    return fmean(losses, [len(inputs) for inputs, _ in problem.held_out])


def loss_of_ddp(case: Case, problem: Problem, rate: float, seed: int) -> float:
    """Train one model with the whole batch."""
    model = copy.deepcopy(problem.model)
    _train(model, case.optimizer(model, rate), problem.batches(0, 1, seed), case.steps)
    return _held_out_loss(model, problem)


def loss_of_diloco(case: Case, problem: Problem, rate: float, seed: int, options: dict[str, Any]) -> float:
    """Train four workers with `async_diloco`."""

    def work(job: Job) -> float | None:
        model = copy.deepcopy(problem.model)
        optimizer = case.optimizer(model, rate)
        with gosgd.attach(
            model, optimizer, method="async_diloco", job=job, seed=seed, **_ON_THE_LINK | options
        ) as exchange:
            start(exchange)
            _train(model, optimizer, problem.batches(job.rank, _WORKERS, seed), case.steps, exchange)
        return _held_out_loss(model, problem) if exchange.holds_consensus else None

    return next(loss for loss in run_workers(_WORKERS, work) if loss is not None)


def measure(case: Case, problem: Problem, seed: int) -> dict[str, Any]:
    """Return the losses of DDP at every learning rate, and those of both rules at the best one."""
    tried = {rate: loss_of_ddp(case, problem, rate, seed) for rate in case.rates}
    rate = min(tried, key=tried.__getitem__)
    losses = {name: loss_of_diloco(case, problem, rate, seed, options) for name, options in RULES.items()}
    result = {"case": case.title, "steps": case.steps, "rate": rate, "ddp": tried[rate], **losses}
    report.progress(str(result | {"tried": tried}))
    return result | {"tried": [*tried.items()]}


def show(results: list[dict[str, Any]]) -> None:
    """Print the loss of DDP, and how far each rule ends above it."""
    rows = [
        [one["case"], f"{one['rate']:g}", f"{one['ddp']:.3f}", *(f"{one[rule] - one['ddp']:+.3f}" for rule in RULES)]
        for one in results
    ]
    print(report.table(["training", "learning rate", "loss of DDP", *RULES], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.outer_rules", __doc__)
    add = parser.add_argument
    add("--cases", type=command_line.some_of(CASES), default=",".join(CASES))
    add("--data-root", default=FashionMnistConfig().root, metavar="DIR", help="has or gets Fashion-MNIST")
    add("--pretrained", metavar="NAME", help="fine-tune a language model of transformers, not the small GPT")
    add("--pretraining-steps", type=command_line.COUNT, default=1500, help="of the small GPT")
    add("--rates", nargs="+", type=command_line.above_zero, help="learning rates in place of those of the cases")
    add("--steps", type=command_line.COUNT, help="in place of those of the cases")
    add("--sequences", type=command_line.whole(_WORKERS), default=32, help="in a step of all workers that fine-tune")
    add("--held-out", type=command_line.COUNT, default=1024, help="sequences of the evaluation")
    add("--seed", type=command_line.whole(0), default=0, help="of the samples")
    quick = {
        "cases": "low,lora",
        "pretrained": None,
        "pretraining_steps": 3,
        "rates": [3e-3],
        "steps": 12,
        "held_out": 16,
    }
    given, found = command_line.begin(parser, arguments, **quick)
    torch.set_num_threads(1)
    cases = [CASES[name] for name in given.cases.split(",")]
    cases = [case._replace(rates=given.rates or case.rates, steps=given.steps or case.steps) for case in cases]
    with command_line.mistakes(parser):
        problems = [case.problem(given) for case in cases]
    results = [measure(case, problem, given.seed) for case, problem in zip(cases, problems, strict=True)]
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
