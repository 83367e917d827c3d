"""Whole jobs, started as a user starts them: the README's commands, the methods, the regularizers and a failure."""

import re
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.train_command import ROOT, summary
from benchmarks.gpu.commands import Command, file_name, judge_exit_code
from benchmarks.gpu.results import FAILED

METHODS = ("persyn", "easgd", "easgd_async", "downpour", "fully_sync")
REGULARIZERS = ("shade", "reve", "vcl")
_MODULES = {"gosgd": "gosgd", "torchrun": "torch.distributed.run"}
_DIGITS_LOSS, _TEXT_LOSS = 1.0, 2.5
"""Losses that only a model that has learned gets below. Guessing gives 2.3 on the digits, and 5.5 on bytes of text."""
_QUICK = ["train.steps=20"]


def readme_commands(scratch: Path, quick: bool) -> list[Command]:
    """Return the commands of gosgd and torchrun in the README's code blocks, each in a folder with its files."""
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)
    files = {named[1]: block for block in blocks if (named := re.match(r"# (\w+\.\w+)\n", block))}
    commands = []
    for line in re.findall(r"(?:^|&& )((?:gosgd|torchrun) .*)", "".join(blocks), re.M):
        folder = _new_folder(scratch, line)
        for name, text in files.items():
            (folder / name).write_text(text)
        program, *words = shlex.split(line)
        if quick and {"train", "compare"} & {*words}:
            words += _QUICK
        commands.append(Command("README commands", line, [sys.executable, "-m", _MODULES[program], *words], folder))
    return commands


def commands(scratch: Path, device: str, gpus: int, quick: bool) -> list[Command]:
    """Return all jobs, with the longest among the first. With one worker per GPU, synchronous methods use NCCL."""

    def train(group: str, name: str, words: Sequence[str], loss: float) -> Command:
        folder = _new_folder(scratch, name)
        arguments = [sys.executable, "-m", "gosgd", "train", *words, f"run.device={device}", "run.dir=run"]
        if quick:
            return Command(group, name, [*arguments, *_QUICK], folder)
        return Command(group, name, arguments, folder, judge=partial(_judge_training, folder / "run", loss))

    def digits(group: str, name: str, recipe: str, workers: int, *overrides: str) -> Command:
        return train(group, name, [recipe, f"--workers={workers}", "train.steps=200", *overrides], _DIGITS_LOSS)

    def module(name: str, module_name: str) -> Command:
        arguments = [sys.executable, "-m", f"benchmarks.gpu.{module_name}", f"--device={device}", *["--quick"] * quick]
        return Command("a killed worker", name, arguments, ROOT)

    modulo = "gpt --workers 4 exchange.compress=modulo"
    return [
        *readme_commands(scratch, quick),
        train(f"gosgd train {modulo}", "gpt with modulo", modulo.split(), _TEXT_LOSS),
        module("gosgd with a kill", "killed_worker"),
        module("balanced_sync with a kill", "balanced"),
        digits("methods", "gosgd", "digits", 3),
        *(digits("methods", method, f"digits_{method}", 3) for method in METHODS),
        digits("methods", "fully_sync with one worker per GPU", "digits_fully_sync", max(1, gpus)),
        *(digits("regularizers", name, "digits", 2, f"regularizers=[{{name: {name}}}]") for name in REGULARIZERS),
    ]


def _new_folder(scratch: Path, name: str) -> Path:
    folder = scratch / file_name(name)
    folder.mkdir()
    return folder


def _judge_training(run: Path, highest_loss: float, code: int) -> dict[str, Any]:
    fields = judge_exit_code(code)
    if code:
        return fields
    loss = summary(run)["loss"]
    if loss < highest_loss:
        return fields | {"loss": loss}
    return {"status": FAILED, "reason": f"got the loss {loss:.3f}, expected less than {highest_loss:g}"}
