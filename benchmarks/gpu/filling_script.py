"""The DDP script of script_memory.py. Each rank writes its peak and its waits to `figures-RANK.json`."""

import argparse
import itertools
import json
import os
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

_BATCH = 8
_FIRST_STEPS = 2
"""In these, DDP and the optimizer prepare themselves."""


def wide_network(given: argparse.Namespace) -> None:
    """An own loop, whose memory is nearly all for weights, gradients and Adam's state."""
    dist.init_process_group("nccl")
    inputs = torch.randn(2 * _BATCH * given.steps, 20)
    data = TensorDataset(inputs, inputs[:, :4].argmax(1))
    hidden = [layer for _ in range(6) for layer in (nn.GELU(), nn.Linear(given.width, given.width))]
    module = nn.Sequential(nn.Linear(20, given.width), *hidden, nn.Linear(given.width, 4)).cuda()
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=given.bucket_views)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for x, y in DataLoader(data, _BATCH, sampler=DistributedSampler(data), pin_memory=True):
        loss = nn.functional.cross_entropy(model(x.cuda(non_blocking=True)), y.cuda(non_blocking=True))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()


def distilgpt2(given: argparse.Namespace) -> None:
    """A pretrained language model under transformers' Trainer, on the text of Python's module `argparse`."""
    transformers: Any = __import__("transformers")
    name = "distilbert/distilgpt2"
    tokens = transformers.AutoTokenizer.from_pretrained(name)(Path(argparse.__file__).read_text()[:20_000]).input_ids
    rows = torch.tensor(tokens[: 4 * given.steps * 32]).view(-1, 32)
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=given.steps,
        per_device_train_batch_size=2,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
    )
    samples = [{"input_ids": row, "labels": row} for row in rows]
    model = transformers.AutoModelForCausalLM.from_pretrained(name, use_kernels=False)
    trainer = transformers.Trainer(model, arguments, train_dataset=samples)
    trainer.accelerator.ddp_handler.gradient_as_bucket_view = given.bucket_views
    trainer.train()


MODELS: dict[str, Callable[[argparse.Namespace], None]] = {"wide": wide_network, "distilgpt2": distilgpt2}


def main() -> None:
    """Train, and write the figures of this rank."""
    parser = argparse.ArgumentParser()
    parser.add_argument("model", choices=MODELS)
    for name in ("--steps", "--width", "--limit"):
        parser.add_argument(name, type=int)
    parser.add_argument("--bucket-views", action="store_true")
    given, rank = parser.parse_args(), os.environ["RANK"]
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if given.limit:
        torch.cuda.set_per_process_memory_fraction(given.limit / torch.cuda.mem_get_info()[1])
    log = Path(f"stand-in-{rank}.log").resolve()
    log.touch()
    os.environ["STANDIN_LOG"] = str(log)
    waits_so_far: list[int] = []
    register_optimizer_step_post_hook(lambda *_: waits_so_far.append(log.read_text().count("\tsync\t")))

    torch.manual_seed(0)
    MODELS[given.model](given)

    of_steps = [after - before for before, after in itertools.pairwise(waits_so_far[_FIRST_STEPS - 1 :])]
    waits = statistics.median(of_steps) if "STANDIN_GPUS" in os.environ else None
    Path(f"figures-{rank}.json").write_text(json.dumps({"peak": torch.cuda.max_memory_reserved(), "waits": waits}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
