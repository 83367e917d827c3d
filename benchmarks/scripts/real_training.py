"""A script for torchrun that trains a model of transformers without sleeps. Each rank has one core.

The arguments are the model, the steps, and the rows of each rank. Each rank writes its times and its peak of memory.
"""

import json
import os
import resource
import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers

STEPS_OF_A_TURN = 10


def build(name: str, rows: int) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return a model with random weights, and a batch for it."""
    library: Any = transformers
    width = 32 if name.startswith("narrow") else 128
    layers = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": 12, "num_attention_heads": 2}
    images = {"pixel_values": torch.randn(rows, 3, 32, 32), "labels": torch.randint(2, (rows,))}
    if name.endswith("vit"):
        return library.ViTForImageClassification(library.ViTConfig(image_size=32, patch_size=8, **layers)), images
    if name == "resnet":
        config = library.ResNetConfig(embedding_size=16, hidden_sizes=[32, 64, 128, 256])
        return library.ResNetForImageClassification(config), images
    if name == "distilgpt2":
        config = library.GPT2Config(n_layer=6, attn_pdrop=0.0, resid_pdrop=0.0, embd_pdrop=0.0)
        model, length = library.GPT2LMHeadModel(config), 1024
    elif name == "narrow-128k":
        model, length = library.LlamaForCausalLM(library.LlamaConfig(vocab_size=128_000, **layers)), 128
    else:
        model, length = library.LlamaForCausalLM(library.LlamaConfig(vocab_size=256, **layers)), 16
    tokens = torch.randint(model.config.vocab_size, (rows, length))
    return model, {"input_ids": tokens, "labels": tokens}


def in_turns(steps: int, rank: int) -> Iterator[int]:
    """Count the steps. If the environment names two pipes for each rank, take turns with another job through them."""
    if "OWN_TURN" not in os.environ:
        yield from range(steps)
        return
    own, other = (os.open(f"{os.environ[name]}-{rank}", os.O_RDWR) for name in ("OWN_TURN", "OTHER_TURN"))
    for first in range(0, steps, STEPS_OF_A_TURN):
        if not select.select([own], [], [], 300)[0]:
            raise TimeoutError("the other job has not ended its turn")
        os.read(own, 1)
        yield from range(first, min(steps, first + STEPS_OF_A_TURN))
        os.write(other, b".")


def train(name: str, steps: int, rows: list[int]) -> None:
    """Train, with a moving average in a Python loop for a ViT."""
    rank = int(os.environ["RANK"])
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[-rank]])
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net, batch = build(name, rows[rank])
    model, optimizer = torch.nn.parallel.DistributedDataParallel(net), torch.optim.AdamW(net.parameters(), 1e-4)
    averages = [(one.detach().clone(), one) for one in net.parameters() if name.endswith("vit")]
    wall_s, cpu_s = [], []
    for _ in in_turns(steps, rank):
        began, cpu_began = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
        for average, parameter in averages:
            average.mul_(0.99).add_(parameter.data, alpha=0.01)
        wall_s.append(time.perf_counter() - began)
        cpu_s.append(time.process_time() - cpu_began)
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    Path(f"{rank}.json").write_text(json.dumps({"wall_s": wall_s, "cpu_s": cpu_s, "peak_mib": peak_mib}))
    dist.barrier()


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]), list(map(int, sys.argv[3:])))
