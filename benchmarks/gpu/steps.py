"""Step time of the trainer, the regularizers and the optimizers on a device, relative to plain loops."""

import time
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common import report
from benchmarks.common.report import spread
from benchmarks.common.shared_memory import job_directories
from benchmarks.common.training_loops import CLASSES, NETWORKS, Loop, Network
from benchmarks.speed import regularizers
from benchmarks.speed.trainer import PlainLoop, TrainerLoop, batches, images
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import models
from gosgd.trainers.local_step.train_step import maybe_compile, to_channels_last
from gosgd.trainers.models import ModelConfig
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.wide_resnet import WideResNetConfig
from gosgd.trainers.optim import optimizers
from gosgd.trainers.optim.muon import MuonConfig

SAMPLES = 10_000
MODELS: dict[str, ModelConfig] = {"cnn": CnnConfig(), "wide_resnet": WideResNetConfig()}
_SHAPE = (3, 32, 32)


def build(name: str, device: torch.device) -> nn.Module:
    """Build a model in channels-last layout."""
    torch.manual_seed(0)
    return to_channels_last(models.build(MODELS[name], _SHAPE, CLASSES).to(device))


class FastLoop(PlainLoop):
    """Fast hand-written loop: data on the device, bfloat16, channels last, fused SGD."""

    def __init__(self, name: str, device: torch.device, batch: int, compile_it: bool) -> None:
        model = build(name, device)
        super().__init__(model, images(32, SAMPLES), batch)
        self.x = self.x.contiguous(memory_format=torch.channels_last)
        self.model = maybe_compile(model, compile_it)

    def loss(self) -> Tensor:
        """Forward pass of the next batch."""
        with torch.autocast(self.x.device.type, torch.bfloat16):
            return super().loss()


def block(step: Callable[[], object], steps: int, device: torch.device) -> float:
    """Mean duration of `steps` steps in seconds, including the work of the device."""

    def wait() -> None:
        if device.type != "cpu":
            torch.accelerator.synchronize(device)

    wait()
    began = time.perf_counter()
    for _ in range(steps):
        step()
    wait()
    return (time.perf_counter() - began) / steps


def in_turn(
    loops: Mapping[str, Callable[[], object]], rounds: int, steps: int, device: torch.device
) -> dict[str, list[float]]:
    """Measure the loops in turns; mean step times by loop and round."""
    found: dict[str, list[float]] = {name: [] for name in loops}
    for step in loops.values():
        block(step, min(20, steps), device)
    for turn in range(rounds):
        order = list(loops)[turn % len(loops) :] + list(loops)[: turn % len(loops)]
        for name in order:
            found[name].append(block(loops[name], steps, device))
    return found


def trainer(device: torch.device, names: list[str], batch: int, rounds: int, steps: int, compile_it: bool) -> Any:
    """Measure both loops in turns for each model."""
    found: dict[str, Any] = {}
    for name in names:
        with job_directories(1, 1) as (place,):
            stream = batches(images(32, SAMPLES), batch, device.type)
            options = {"precision": "bf16", "channels_last": True, "compile": compile_it}
            ours = TrainerLoop(Job(0, 1, 0, place, supervised=True), name, build(name, device), stream, **options)
            hand = FastLoop(name, device, batch, compile_it)
            loops = {"by hand": hand.step, "trainer": ours.step}
            found[name] = {"batch": batch, "compiled": compile_it, **in_turn(loops, rounds, steps, device)}
            ours.exchange.close()
    return found


def show_trainer(found: dict[str, Any]) -> None:
    """Print the throughput."""
    rows = []
    for name, lists in found.items():
        share = spread(hand / ours for hand, ours in zip(lists["by hand"], lists["trainer"], strict=True))
        for loop in ("by hand", "trainer"):
            rate = spread(lists["batch"] / seconds for seconds in lists[loop])
            rows.append(
                [
                    f"{name}, {loop}",
                    spread(lists[loop]).text(3, 1e3),
                    rate.text(0),
                    share.text(3) if loop == "trainer" else "",
                ]
            )
    first = next(iter(found.values()))
    print(f"\nbatch {first['batch']}, bf16, channels last{', compiled' if first['compiled'] else ''}")
    print(report.table(["loop", "step ms", "samples/s", "of by hand"], rows))


def regularized(device: torch.device, name: str, batch: int, rounds: int, steps: int) -> dict[str, Any]:
    """Measure every regularizer on one model in turns, with the default precision of torch."""
    case = regularizers.CASES[name]
    loops: dict[str, Callable[[], object]] = {}
    for variant, (network, make) in regularizers.variants(case, quick=True).items():
        loops[variant] = regularizers.Loop(network, make, batch, device.type).step
    return {"model": name, "batch": batch, "steps_s": in_turn(loops, rounds, steps, device)}


def show_regularized(found: dict[str, Any]) -> None:
    """Print the table of regularizers."""
    _show_ratios(found, "plain")


def _show_ratios(found: dict[str, Any], baseline: str) -> None:
    plain = found["steps_s"][baseline]
    rows = []
    for variant, taken in found["steps_s"].items():
        ratio = spread(mine / theirs for mine, theirs in zip(taken, plain, strict=True))
        rows.append([variant, spread(taken).text(3, 1e3), ratio.text(3)])
    print(f"\n{found['model']}, batch {found['batch']}")
    print(report.table(["variant", "step ms", f"over {baseline}"], rows))


def optimized(device: torch.device, quick: bool, rounds: int, steps: int) -> dict[str, Any]:
    """Measure steps of a GPT with AdamW and with Muon in turns, with the default precision of torch."""
    if quick:
        network, batch = Network(GptConfig(layers=1, heads=1, width=16), (4,), "tiny GPT, 4 tokens a sample"), 1
    else:
        network, batch = Network(NETWORKS["gpt2"].config, (256,), "GPT-2, 256 tokens a sample"), 4
    loops: dict[str, Callable[[], object]] = {}
    for config in (optimizers.AdamWConfig(lr=1e-4), MuonConfig(lr=1e-4)):
        model = network.build().to(device)
        loop = Loop(model, network.shape, 0, batch=batch)
        loop.optimizer = optimizers.build(config, model.parameters(), model)  # type: ignore[assignment]
        loops[config.name] = loop.step
    return {"model": network.described, "batch": batch, "steps_s": in_turn(loops, rounds, steps, device)}


def show_optimized(found: dict[str, Any]) -> None:
    """Print the table of optimizers."""
    _show_ratios(found, "adamw")
