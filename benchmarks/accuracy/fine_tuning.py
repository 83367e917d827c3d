"""Held-out loss after fine-tuning with rounded messages, at learning rates whose updates are below the rounding error.

By default a small GPT is first trained on the source code of Python's standard library. It is then fine-tuned on the
English of Python's manual by two gossip workers with AdamW. They take turns in one process and exchange real messages.
With one seed, every format gets the same batches.
"""

import copy
import statistics
import sysconfig
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import gosgd
from benchmarks.common import command_line, report
from benchmarks.common.shared_memory import job_directories
from gosgd.gossip.compression.int8 import QUANT_GROUP_SIZE
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers import models
from gosgd.trainers.models.gpt import GptConfig

WIRE_DTYPES = ("float32", "bfloat16", "int8", "modulo")
_WORKERS = 2
_CONTEXT = 32
_PRETRAINING_RATE = 3e-3
_PRETRAINING_BATCH = 16
_HELD_OUT_PART = 10
_MANUAL = "\n".join(topics.values())


class Task(NamedTuple):
    """A pretrained model and the text that it is fine-tuned on.

    Attributes:
        tokens: for training.
        held_out: [sequences, _CONTEXT + 1].
    """

    model: nn.Module
    tokens: Tensor
    held_out: Tensor


def sequences(tokens: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Draw sequences [count, _CONTEXT + 1] from a text."""
    starts = torch.randint(len(tokens) - _CONTEXT, (count, 1), generator=generator)
    return tokens[starts + torch.arange(_CONTEXT + 1)].long()


def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
    """Return the mean loss of the next token in nats."""
    output = model(batch[:, :-1])
    logits = output if isinstance(output, Tensor) else output.logits
    return functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def trainer(model: nn.Module, tokens: Tensor, rate: float, steps: int, batch: int, seed: int) -> Callable[[], None]:
    """Return a function that makes a step of AdamW, whose learning rate falls linearly to zero in `steps` steps."""
    optimizer = torch.optim.AdamW(model.parameters(), rate, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
    generator = torch.Generator().manual_seed(seed)

    def step() -> None:
        torch.autograd.backward(loss_of(model, sequences(tokens, batch, generator)))
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()

    return step


def small_gpt(steps: int) -> tuple[nn.Module, Tensor]:
    """Pretrain a GPT on bytes; returns it and the tokens of the manual."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    source = torch.frombuffer(bytearray(b"".join(file.read_bytes() for file in files)), dtype=torch.uint8)
    torch.manual_seed(0)
    model = models.build(GptConfig(layers=2, width=64), (_CONTEXT,), 256)
    step = trainer(model, source, _PRETRAINING_RATE, steps, _PRETRAINING_BATCH, seed=0)
    for _ in range(steps):
        step()
    return model, torch.frombuffer(bytearray(_MANUAL.encode()), dtype=torch.uint8)


def pretrained(name: str) -> tuple[nn.Module, Tensor]:
    """Load a language model of transformers, without dropout; returns it and the tokens of the manual."""
    from transformers import AutoModelForCausalLM, AutoTokenizer  # type: ignore[attr-defined, unused-ignore]

    tokens = AutoTokenizer.from_pretrained(name)(_MANUAL, verbose=False)["input_ids"]
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval(), torch.tensor(tokens)


def task_of(model: nn.Module, tokens: Tensor, held_out: int) -> Task:
    """Keep the end of the text for the evaluation."""
    end = len(tokens) - len(tokens) // _HELD_OUT_PART
    return Task(model, tokens[:end], sequences(tokens[end:], held_out, torch.Generator().manual_seed(0)))


@torch.no_grad()
def held_out_loss(model: nn.Module, task: Task) -> float:
    """Return the loss on the held-out sequences."""
    return float(loss_of(model, task.held_out))


def fine_tune(task: Task, wire_dtype: str, rate: float, seed: int, steps: int, batch: int) -> tuple[float, Tensor]:
    """Return the held-out loss and the weights of the final model of a job with one message per step."""
    compress = None if wire_dtype == "float32" else wire_dtype
    replicas = [copy.deepcopy(task.model) for _ in range(_WORKERS)]
    with job_directories(1, _WORKERS) as (directory,), ThreadPoolExecutor(_WORKERS) as pool:
        exchanges, local_steps = [], []
        for rank, model in enumerate(replicas):
            job = Job(rank, _WORKERS, rank, directory, supervised=True)
            exchanges.append(gosgd.GoSGD(model, job=job, seed=seed, rho=1.0, compress=compress))
            local_steps.append(trainer(model, task.tokens, rate, steps, batch, seed * _WORKERS + rank))
        list(pool.map(lambda exchange: exchange.start(), exchanges))
        for _ in range(steps):
            for local_step in local_steps:
                local_step()
            for exchange in exchanges:
                exchange.step()
        last = list(pool.map(lambda exchange: exchange.close(), exchanges)).index(True)
    return held_out_loss(replicas[last], task), exchanges[last].flat.vector


def measure(
    task: Task, rates: list[float], seeds: int, steps: int, batch: int, formats: Sequence[str] = WIRE_DTYPES[1:]
) -> dict[str, Any]:
    """Fine-tune with every learning rate, seed and format.

    The `change` of a run is the root mean square of what it has added to the weights, relative to the `step`, which is
    the root mean square of the distances between two neighbouring int8 values.
    """
    initial = FlatParameters(copy.deepcopy(task.model)).vector
    groups = initial[: len(initial) // QUANT_GROUP_SIZE * QUANT_GROUP_SIZE].view(-1, QUANT_GROUP_SIZE)
    step = float((groups.abs().amax(1) / 126).square().mean().sqrt())
    runs = []
    for rate in rates:
        for seed in range(seeds):
            for wire_dtype in ("float32", *formats):
                loss, weights = fine_tune(task, wire_dtype, rate, seed, steps, batch)
                change = float(weights.sub_(initial).square_().mean().sqrt()) / step
                runs.append({"rate": rate, "seed": seed, "wire_dtype": wire_dtype, "loss": loss, "change": change})
                report.progress(f"learning rate {rate:g}, seed {seed}, {wire_dtype}: loss {loss:.4f}")
    return {"initial_loss": held_out_loss(task.model, task), "step": step, "runs": runs}


def show(found: dict[str, Any]) -> None:
    """Print the loss with float32, and the mean and the range over the seeds of what rounding adds to it."""

    def column(key: str, rate: float, wire_dtype: str) -> list[float]:
        return [run[key] for run in found["runs"] if (run["rate"], run["wire_dtype"]) == (rate, wire_dtype)]

    rows = []
    formats = [*dict.fromkeys(run["wire_dtype"] for run in found["runs"])]
    for rate in dict.fromkeys(run["rate"] for run in found["runs"]):
        exact = column("loss", rate, "float32")
        change = statistics.fmean(column("change", rate, "float32"))
        row = [f"{rate:g}", f"{change:.2f}", f"{statistics.fmean(exact):.4f}"]
        for wire_dtype in formats[1:]:
            added = [mine - theirs for mine, theirs in zip(column("loss", rate, wire_dtype), exact, strict=True)]
            row.append(f"{statistics.fmean(added):+.4f} ({min(added):+.4f} to {max(added):+.4f})")
        rows.append(row)
    print(f"\nloss before fine-tuning {found['initial_loss']:.4f}, int8 step {found['step']:.2g}")
    print(report.table(["learning rate", "change in int8 steps", *formats], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.fine_tuning", __doc__)
    parser.add_argument("--pretrained", metavar="NAME", help="a language model of transformers, not the small GPT")
    parser.add_argument("--pretraining-steps", type=command_line.COUNT, default=1500, help="of the small GPT")
    parser.add_argument("--rates", nargs="+", type=command_line.above_zero, default=[3e-4, 3e-5, 3e-6])
    parser.add_argument("--formats", nargs="+", choices=WIRE_DTYPES[1:], default=WIRE_DTYPES[1:], help="beside float32")
    parser.add_argument("--seeds", type=command_line.COUNT, default=3)
    parser.add_argument("--steps", type=command_line.COUNT, default=150, help="of each worker")
    parser.add_argument("--batch", type=command_line.COUNT, default=4, help="sequences per worker and step")
    parser.add_argument("--held-out", type=command_line.COUNT, default=256, help="sequences of the evaluation")
    quick = {"pretrained": None, "pretraining_steps": 3, "rates": [3e-4], "seeds": 1, "steps": 3, "held_out": 8}
    given, found = command_line.begin(parser, arguments, **quick)
    torch.set_num_threads(1)
    model, tokens = small_gpt(given.pretraining_steps) if given.pretrained is None else pretrained(given.pretrained)
    results = measure(
        task_of(model, tokens, given.held_out), given.rates, given.seeds, given.steps, given.batch, given.formats
    )
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
