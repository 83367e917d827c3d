"""How far the consensus moves per step of the job if the gradient is constant. With DDP it is 1.

The loop runs with the timing of a CPU. With --device cuda, which also works on the CUDA emulator, it has three more
timings: the host waits for the GPU before the update, after the update, or never. The exit code is 1 if a move is
below 0.95 or if two differ by more than 10 %.
"""

import argparse
import itertools
from typing import Any

import torch

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.progress.constant_gradient import Case, Result, in_simulated_time, on_gpus, over_a_link
from benchmarks.progress.timings import CPU, TIMINGS
from gosgd.launch.argument_parser import Parser

RATES: dict[str, float | str] = {"0.1": 0.1, "1": 1.0, "auto": "auto"}
LEAST_MOVE = 0.95
LARGEST_RATIO = 1.1
_LINK_ELEMENTS = 1 << 16
"""Weights of a job on a link. With fewer, the link would be filled by control words."""


def measure(given: argparse.Namespace, timing: str, options: dict[str, Any]) -> Result:
    """Run one job."""
    step_s = [given.step] * given.workers
    if given.link is not None:
        return over_a_link(Case(timing, options, given.steps, step_s, _LINK_ELEMENTS), given.link)
    case = Case(timing, options, given.steps, step_s)
    return on_gpus(case) if given.device == "cuda" else in_simulated_time(case)


def _parser() -> Parser:
    parser = command_line.parser("progress", __doc__)
    parser.add_argument(
        "--device",
        choices=("simulated", "cuda"),
        default="simulated",
        help="simulated has no GPU, and uses simulated time unless --link is given",
    )
    parser.add_argument(
        "--link",
        type=command_line.above_zero,
        metavar="COPIES",
        help="put each worker on a host whose link carries this many copies of the weights per step; needs root",
    )
    parser.add_argument("--timings", nargs="+", choices=TIMINGS, default=list(TIMINGS))
    parser.add_argument("--rhos", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--blocks", nargs="+", type=int, choices=range(1, 9), default=[1, 8], metavar="N")
    parser.add_argument("--workers", type=command_line.whole(2), default=4)
    parser.add_argument("--steps", type=command_line.COUNT, default=400, help="steps of each job")
    parser.add_argument("--step", type=command_line.above_zero, default=0.1, help="seconds of a step")
    return parser


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = _parser()
    given, found = command_line.begin(parser, arguments, rhos=["1"], blocks=[1], steps=100)
    if given.device != "cuda" and (skipped := [timing for timing in given.timings if timing != CPU]):
        report.progress(
            f"measuring only the timing {CPU}; for {', '.join(skipped)}, pass --device cuda with a GPU or the CUDA"
            " emulator (see docs/development/contributing.md)"
        )
        given.timings = [CPU]
    if given.device == "cuda" and not torch.cuda.is_available():
        parser.error("got --device cuda on a machine without a GPU that torch can use, expected one")
    if given.link is not None and (reason := network_namespaces.why_none()):
        parser.error(reason)

    results = []
    rows = []
    for rho, blocks, timing in itertools.product(given.rhos, given.blocks, given.timings):
        report.progress(f"rho {rho}, {blocks} blocks, {timing}")
        result = measure(given, timing, {"rho": RATES[rho], "blocks": blocks})
        figures = {"move": result.move, "messages": result.messages, "idle": result.idle}
        results.append({"rho": rho, "blocks": blocks, "timing": timing, **figures})
        idle = "" if timing == CPU else f"{100 * result.idle:.2f}"
        rows.append([timing, rho, str(blocks), f"{result.move:.3f}", f"{result.messages:.2f}", idle])
    print(report.table(["timing", "rho", "blocks", "move", "messages per step", "GPU idle, %"], rows))
    report.finish(given, found, results)

    moves = [one["move"] for one in results]
    if min(moves) < LEAST_MOVE or max(moves) > LARGEST_RATIO * min(moves):
        raise SystemExit(f"the consensus has moved {min(moves):.2f} to {max(moves):.2f} times as far as with DDP")


if __name__ == "__main__":
    report.run(main)
