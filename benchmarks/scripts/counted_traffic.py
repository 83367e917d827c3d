"""A script for `gosgd run` whose ranks write the bytes per step that they send to other hosts beside gloo's."""

import json
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from gosgd.extras.run.ranks.signed_channel import SignedChannel

_FIRST_STEPS = 10
_FRAMING_BYTES = 37
"""The length, the signature and the separator of a message."""


def train(steps: int) -> None:
    """Train a model with a constant buffer of 1 MiB, and count the bytes after the first steps."""
    sizes: list[int] = []
    write = SignedChannel.write

    def count(channel: SignedChannel, message: dict[str, Any], data: bytes = b"") -> None:
        sizes.append(_FRAMING_BYTES + len(json.dumps(message)) + len(data))
        write(channel, message, data)

    dist.init_process_group("gloo")
    net = torch.nn.Linear(4, 1)
    net.register_buffer("table", torch.ones(2**18), persistent=False)
    model = torch.nn.parallel.DistributedDataParallel(net, broadcast_buffers=False)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    with mock.patch.object(SignedChannel, "write", count):
        for step in range(_FIRST_STEPS + steps):
            if step == _FIRST_STEPS:
                sizes.clear()
            optimizer.zero_grad()
            loss = model(torch.randn(8, 4)).square().mean()
            loss.backward()
            optimizer.step()
            loss.item()
    Path(f"{dist.get_rank()}.json").write_text(json.dumps(sum(sizes) / steps))
    dist.barrier()


if __name__ == "__main__":
    train(int(sys.argv[1]))
