"""Copy, rounding and merge of a weight vector relative to the bandwidth of the device memory, in one process.

Also measures torch's fused SGD on the tensors of a model and on one flat tensor of the same size.
"""

import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from benchmarks.common import report
from benchmarks.common.report import spread
from benchmarks.common.training_loops import NETWORKS
from benchmarks.speed.message_precision import Messages
from gosgd.gossip.communication.queue.copy_backends import backend_for
from gosgd.gossip.communication.transports.cuda_ipc import get_cuda_ipc
from gosgd.gossip.weights.flat_parameters import FlatParameters

_SLOTS = 8  # more than fits into a cache
_ROUNDED = ("bfloat16", "int8")
_KINDS = ("copy", "snapshot", "merge", *(f"{what} {wire}" for wire in _ROUNDED for what in ("write", "merge")))
_REPEATS = 20
_LARGE = 1 << 28  # bytes of the copy that measures the bandwidth
_AHEAD = 20_000_000  # ticks of a GPU's clock, about 10 ms
_SMALL = 1 << 22  # the same on a CPU


def timed(work: Callable[[int], object], device: torch.device) -> float:
    """Time in seconds that the device needs for `work(turn)`, without launch overhead."""
    for turn in range(3):
        work(turn)
    if device.type == "cpu":
        began = time.perf_counter()
        for turn in range(_REPEATS):
            work(turn)
        return (time.perf_counter() - began) / _REPEATS
    first, last = torch.Event(device, enable_timing=True), torch.Event(device, enable_timing=True)
    torch.accelerator.synchronize(device)
    if device.type == "cuda":  # the device waits until all work is queued
        torch.cuda._sleep(_AHEAD)  # type: ignore[no-untyped-call, unused-ignore]
    first.record()
    for turn in range(_REPEATS):
        work(turn)
    last.record()
    last.synchronize()
    return float(first.elapsed_time(last)) / 1e3 / _REPEATS


def _in_every_turn(work: Callable[[], None]) -> Callable[[int], None]:
    return lambda turn: work()


def optimizers(model: nn.Module, device: torch.device) -> dict[str, float]:
    """Duration of an SGD step with momentum on the tensors of a model and on one flat tensor."""
    found = {}
    many = list(model.parameters())
    one = [nn.Parameter(torch.zeros(sum(tensor.numel() for tensor in many), device=device))]
    for name, tensors in (("tensors", many), ("flat", one)):
        optimizer = torch.optim.SGD(tensors, lr=0.0, momentum=0.9, fused=True)
        for tensor in tensors:
            tensor.grad = torch.zeros_like(tensor)
        found[name] = timed(lambda turn, optimizer=optimizer: optimizer.step(), device)  # type: ignore[misc]
    return found


def measure(device: torch.device, models: list[str], rounds: int) -> dict[str, Any]:
    """Measure the bytes per second (read and written) of a large copy and of the operations of an exchange."""
    size = _SMALL if device.type == "cpu" else _LARGE
    here, there = (torch.zeros(size // 4, device=device) for _ in range(2))
    found: dict[str, Any] = {"shared": False, "bandwidth": [], "models": {}, "optimizers": {}}
    vectors = {}
    rounded = {}
    for name in models:
        model = NETWORKS[name].build().to(device)
        flat = FlatParameters(model)
        vector = flat.vector
        rounded[name] = {wire: Messages(flat, wire) for wire in _ROUNDED}
        ipc = get_cuda_ipc(vector) if device.type == "cuda" else None
        found["shared"] |= ipc is not None
        made = [
            torch.empty_like(vector) if ipc is None else ipc.make(len(vector), vector.dtype)[0] for _ in range(_SLOTS)
        ]
        for slot in made:
            slot.copy_(vector)
        vectors[name] = (vector, made)
        found["models"][name] = {"bytes": vector.nbytes} | {
            f"{kind}{what}": [] for kind in _KINDS for what in ("", "_s")
        }
        found["optimizers"][name] = optimizers(model, device)
    for _ in range(rounds):
        found["bandwidth"].append(2 * size / timed(lambda turn: here.copy_(there), device))
        for name, (vector, made) in vectors.items():
            way, lists = backend_for(vector), found["models"][name]

            def copy(turn: int, vector: Any = vector, made: Any = made) -> None:
                made[turn % _SLOTS].copy_(vector)

            def snapshot(turn: int, way: Any = way, vector: Any = vector, made: Any = made) -> None:
                way.snapshot(made[turn % _SLOTS], vector, len(vector))
                way.protect_snapshot()

            def merge(turn: int, way: Any = way, vector: Any = vector, made: Any = made) -> None:
                vector.lerp_(way.fetch(made[turn % _SLOTS]), 0.25)
                way.record()

            size_of_weights = vector.nbytes
            works: list[tuple[str, Callable[[int], object], int]] = [
                ("copy", copy, 2 * size_of_weights),
                ("snapshot", snapshot, 2 * size_of_weights),
                ("merge", merge, 3 * size_of_weights),
            ]
            for wire, messages in rounded[name].items():
                works.append((f"write {wire}", _in_every_turn(messages.write), size_of_weights + messages.nbytes))
                works.append((f"merge {wire}", _in_every_turn(messages.merge), 2 * size_of_weights + messages.nbytes))
            for kind, work, moved in works:
                seconds = timed(work, device)
                lists[f"{kind}_s"].append(seconds)
                lists[kind].append(moved / seconds)
    return found


def show(found: dict[str, Any]) -> None:
    """Print the results."""
    whole = spread(found["bandwidth"])
    memory = "exported memory" if found["shared"] else "torch's own memory"
    print(f"\nlarge copy: {whole.text(0, 1e-9)} GB/s read and written; slots in {memory}")
    rows = []
    for name, lists in found["models"].items():
        for kind in _KINDS:  # a snapshot is a copy with two streams that wait for each other
            share = spread(rate / whole.median for rate in lists[kind])
            rows.append(
                [
                    f"{name}: {kind}",
                    spread(lists[f"{kind}_s"]).text(1, 1e6),
                    spread(lists[kind]).text(0, 1e-9),
                    share.text(2),
                ]
            )
    print(report.table(["", "us", "GB/s", "of the large copy"], rows))
    for name, taken in found["optimizers"].items():
        many, one = (taken[kind] * 1e6 for kind in ("tensors", "flat"))
        print(f"{name}: fused SGD {many:.1f} us on the model's tensors, {one:.1f} us on one of their size")
