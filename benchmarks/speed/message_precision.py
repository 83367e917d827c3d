"""Time to write and to merge a message in each format, beside a plain copy of the weights.

One thread does what a worker does, block by block. Times are processor times, so other programs change them little.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.common.training_loops import NETWORKS
from gosgd.gossip.communication.queue.copying import WeightCopier
from gosgd.gossip.communication.transports.vector_layout import default_block_count, with_block
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters

COPY = "plain copy"
_MERGE_WEIGHT = 1 / 3


class Messages:
    """A message with every block of the weights in one format, on the device of the weights.

    Args:
        blocks: their number, or 0 for the default on one host.
    """

    def __init__(self, flat: FlatParameters, wire_dtype: str, blocks: int = 0) -> None:
        blocks = blocks or default_block_count(flat.dimension)
        buffers = flat.dimension - flat.parameter_size
        options = GoSGDConfig(compress=None if wire_dtype == "float32" else wire_dtype, blocks=blocks)
        spec = options.message_spec(flat.dimension, flat.vector.dtype, buffers, flat.parameter_starts)
        self.nbytes = spec.message_bytes()
        parts = [spec.part(block) for block in range(blocks)]
        self._copier = WeightCopier(flat, 0, parts=parts, wire_format=spec.wire_format)
        self._slots: list[Tensor] = []
        for block in range(blocks):
            word = with_block(spec.encode(block, exact=False), block)
            self._slots.append(spec.decode(flat.vector.new_zeros(spec.block_size), word))
        self._steps = 0

    def write(self) -> None:
        """Copy or round the weights into the slots, and measure them for the divergence check."""
        if self._copier.codec is not None:
            self._copier.codec.begin_writes()
        for block, slot in enumerate(self._slots):
            self._copier.write(slot, block)
            self._copier.magnitudes[block].read()

    def merge(self) -> None:
        """Merge the slots into the weights."""
        self._steps += 1
        for block, slot in enumerate(self._slots):
            if not self._copier.merge_later(slot, _MERGE_WEIGHT, self._steps, block):
                self._copier.merge(slot, _MERGE_WEIGHT, self._steps, block)
        if self._copier.codec is not None:
            list(self._copier.codec.finish_merges())


def measure(network: str, blocks: int, rounds: int) -> dict[str, Any]:
    """Time all operations in turns; returns their seconds in each round, and the bytes of the messages."""
    flat = FlatParameters(NETWORKS[network].build())
    messages = {name: Messages(flat, name, blocks) for name in ("float32", "float16", "bfloat16", "int8", "modulo")}
    operations: dict[str, Callable[[], object]] = {COPY: partial(torch.zeros_like(flat.vector).copy_, flat.vector)}
    # All writes come first, so that a merge finds its message in memory, like a receiver, and not in a cache.
    operations |= {f"write {wire_dtype}": message.write for wire_dtype, message in messages.items()}
    operations |= {f"merge {wire_dtype}": message.merge for wire_dtype, message in messages.items()}
    for operation in operations.values():
        operation()
    seconds: dict[str, list[float]] = {name: [] for name in operations}
    for _ in range(rounds):
        for name, operation in operations.items():
            began = time.thread_time()
            operation()
            seconds[name].append(time.thread_time() - began)
    return {"bytes": {wire_dtype: message.nbytes for wire_dtype, message in messages.items()}, "seconds": seconds}


def show(found: dict[str, Any]) -> None:
    """Print the table."""
    seconds, whole = found["seconds"], found["bytes"]["float32"]

    def times(name: str) -> list[str]:
        over_copy = spread(mine / copy for mine, copy in zip(seconds[name], seconds[COPY], strict=True))
        return [spread(seconds[name]).text(3, 1e3), over_copy.text(2)]

    rows = [
        [wire_dtype, f"{nbytes / whole:.3f}", *times(f"write {wire_dtype}"), *times(f"merge {wire_dtype}")]
        for wire_dtype, nbytes in found["bytes"].items()
    ]
    print(f"\n{COPY} of {whole / 1e6:.1f} MB: {spread(seconds[COPY]).text(3, 1e3)} ms")
    print(report.table(["format", "bytes", "write, ms", "write over copy", "merge, ms", "merge over copy"], rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.message_precision", __doc__)
    parser.add_argument("--model", choices=NETWORKS, default="gpt2")
    parser.add_argument("--blocks", type=command_line.whole(0), default=0, help="0 is the default on one host")
    parser.add_argument("--rounds", type=command_line.COUNT, default=15)
    given, found = command_line.begin(parser, arguments, model="200k", rounds=2)
    torch.set_num_threads(1)
    results = measure(given.model, given.blocks, given.rounds)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
