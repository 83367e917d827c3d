"""Train GoSGD, DDP and one GPU in simulated time, with the largest model that fits into --minutes.

The case is 1 Gbit/s with stragglers and Muon. GoSGD and DDP train on 20 tokens per parameter, and one GPU for as many
steps. All eight workers share this machine. Short runs time ever larger models first, which counts towards the limit.
"""

import json
import random
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.common import command_line, report, train_command
from benchmarks.study import comparisons
from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_WORKERS, _MICRO_BATCHES, _TOKENS_PER_PARAMETER, _VOCABULARY = 8, 4, 20, 256
_PROBE_STEPS, _UNTIMED_STEPS = 24, 4
_TEXT_MARGIN = 1.2
"""A tenth of the text is held out, and no token is used twice."""
_ALL_ROWS = 1.5
"""The time of all three rows in multiples of GoSGD's. The others are single processes, and send nothing."""


class Size(NamedTuple):
    layers: int
    width: int
    context: int
    steps: int

    @property
    def parameters(self) -> int:
        return self.width * (12 * self.layers * self.width + _VOCABULARY + self.context)

    @property
    def micro_batch(self) -> int:
        rows = _TOKENS_PER_PARAMETER * self.parameters / self.context
        return round(rows / self.steps / _WORKERS / _MICRO_BATCHES)

    @property
    def tokens(self) -> int:
        return self.steps * _WORKERS * _MICRO_BATCHES * self.micro_batch * self.context


SIZES = (
    Size(2, 64, 64, 600),
    Size(3, 112, 64, 1160),
    Size(4, 192, 128, 1290),
    Size(6, 320, 256, 1530),
    Size(8, 512, 256, 2070),
    Size(12, 768, 512, 5000),
)
"""From the study's trials to GPT-2. With these steps, whole micro-batches give about 20 tokens per parameter."""
_QUICK_SIZES = (
    Size(1, 16, 128, 24),
    Size(1, 24, 128, 28),
)


def settings_of_rows(size: Size, text: Path, device: str) -> dict[str, train_command.Settings]:
    """The learning rates are those that were tuned for the smallest size, in inverse proportion to the width."""
    rate, whole_batch = 0.064 * SIZES[0].width / size.width, _MICRO_BATCHES * size.micro_batch
    common = [
        f"data={{name: text, context: {size.context}, test_tokens: 262144}}",
        f"data.path={text}",
        f"model={{name: gpt, layers: {size.layers}, width: {size.width}, heads: {max(4, size.width // 64)}}}",
        *(f"train.steps={size.steps}", f"optimizer.schedule.warmup={size.steps // 10}"),
        *("train.precision=auto", "train.compile=false", "run.eval_every=0", f"run.device={device}"),
    ]
    alone = ["exchange={method: none}", "run.workers=1", "simulate=null", "train.grad_accum_steps=1"]
    rows = {
        "GoSGD": [
            "exchange={method: gosgd, rho: auto, compress: modulo}",
            *(f"data.batch_size={size.micro_batch}", f"train.grad_accum_steps={_MICRO_BATCHES}"),
            *(f"optimizer.lr={rate}", *comparisons.CODEC_TIMES),
        ],
        "DDP at equal tokens": [*alone, f"data.batch_size={_WORKERS * whole_batch}", f"optimizer.lr={rate}"],
        "One GPU at equal time": [*alone, f"data.batch_size={whole_batch}", f"optimizer.lr={rate / 4}"],
    }
    job = str(comparisons.FOLDER / f"{comparisons.LARGER_CASE}.yaml")
    return {name: load(job, [*common, *own], RunConfig).data for name, own in rows.items()}


def write_text(folder: Path, file: Path, size: Size) -> bool:
    """Join as many different Python files under `folder` as this size needs. Return whether there are enough."""
    missing, seen = _TEXT_MARGIN * size.tokens, set()
    paths = sorted(folder.rglob("*.py"))
    random.Random(0).shuffle(paths)  # the end of the text is held out, and should resemble the rest
    with file.open("wb") as output:
        for path in paths:
            source = path.read_bytes()
            if source.isascii() and source not in seen:
                seen.add(source)
                if (missing := missing - output.write(source)) <= 0:
                    return True
    return False


def _train(settings: train_command.Settings, folder: Path) -> dict[str, Any]:
    return train_command.train(settings, settings["run"]["workers"], folder)


def _step_seconds(job: train_command.Settings, folder: Path) -> float:
    """Return the wall-clock time of a step in a short run, without its start, first steps and final evaluation."""
    job["train"] |= {"steps": _PROBE_STEPS, "stop": "each"}
    job["run"]["log_every"] = _UNTIMED_STEPS
    _train(job, folder)
    lines = map(json.loads, (folder / "workers/0/metrics.jsonl").read_text().splitlines())
    times = {line["step"]: line["time"] for line in lines}
    last = _PROBE_STEPS - _UNTIMED_STEPS
    return float(times[last] - times[_UNTIMED_STEPS]) / (last - _UNTIMED_STEPS)


def largest_size(sizes: Sequence[Size], sources: Path, device: str, deadline: float, scratch: Path) -> Size:
    """Return the last size for which there is enough text and time, or the first."""
    fitting = sizes[0]
    for size in sizes[1:]:
        if not write_text(sources, scratch / "text.txt", size):
            report.progress(f"{size.parameters:,} parameters need more text than --sources has")
            break
        job = settings_of_rows(size, scratch / "text.txt", device)["GoSGD"]
        seconds = _ALL_ROWS * size.steps * _step_seconds(job, scratch / f"probe-{size.width}")
        report.progress(f"{size.parameters:,} parameters would take {seconds / 60:.1f} minutes")
        if time.monotonic() + seconds > deadline:
            break
        fitting = size
    return fitting


def main(arguments: list[str] | None = None) -> None:
    parser = command_line.parser("study.largest", __doc__)
    parser.add_argument("--minutes", type=command_line.above_zero, default=60.0, help="the time limit (default: 60)")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument(
        "--sources",
        type=Path,
        default=Path(sysconfig.get_path("purelib")),
        metavar="DIR",
        help="the text is the Python files in this folder (default: the installed packages)",
    )
    args, machine = command_line.begin(parser, arguments)
    deadline = time.monotonic() + 60 * args.minutes
    records: list[dict[str, Any]] = []
    with command_line.mistakes(parser), tempfile.TemporaryDirectory() as folder:
        if args.device == "cuda" and not torch.cuda.is_available():
            raise UserError("got --device cuda on a machine without a GPU that torch can use; try --device cpu")
        machine["gpu"] = torch.cuda.get_device_name() if args.device == "cuda" else None
        scratch, text = Path(folder), Path(folder, "text.txt")
        size = largest_size(_QUICK_SIZES if args.quick else SIZES, args.sources, args.device, deadline, scratch)
        if not write_text(args.sources, text, size):
            needed = _TEXT_MARGIN * size.tokens / 1e6
            raise UserError(f"--sources: got {args.sources}, expected a folder with {needed:.2g} MB of Python files")
        for name, job in settings_of_rows(size, text, args.device).items():
            summary = _train(job, scratch / name)
            record = {"method": name, "parameters": size.parameters, "steps": size.steps, "tokens": size.tokens}
            records.append(record | {"loss": summary["loss"], "seconds": summary["seconds"]})
            report.progress(f"{name}: loss {summary['loss']:.3f}")
            report.finish(args, machine, records)
    _, ddp, _ = records
    rows = [
        [one["method"], f"{one['loss']:.3f}", f"{one['loss'] / ddp['loss'] - 1:+.1%}", f"{one['seconds']:.0f}"]
        for one in records
    ]
    print(f"{size.parameters:,} parameters, {size.tokens:,} tokens")
    print(report.table(["method", "test loss", "gap to DDP", "wall-clock seconds"], rows))


if __name__ == "__main__":
    report.run(main)
