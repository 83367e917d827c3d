"""Runs a script under torchrun or `gosgd run`, and reads the files that it writes."""

import collections
import contextlib
import json
import os
from pathlib import Path

import torch
from cases.shared.problem import TEST, Net
from safetensors.torch import load_file
from support.commands import ROOT, gosgd
from support.interpreters import torchrun
from torch.nn.functional import cross_entropy

SCRIPTS = Path(__file__).parent / "cases"
RANKS = (0, 1)
LOSS_TOLERANCE = 0.05
"""The largest allowed difference between a saved model's held-out loss and the loss of the DDP reference."""


class Run:
    """One or more launches of a script in the working directory `work`, with notes and run directories next to it."""

    def __init__(self, folder, with_libraries):
        self.folder, self.work, self.notes_folder = folder, folder / "work", folder / "notes"
        self.work.mkdir(exist_ok=True)
        self.notes_folder.mkdir(exist_ok=True)
        self.output = ""
        self._with_libraries = with_libraries
        self._starts = 0

    def under_torchrun(self, script, arguments=(), ranks=2, **variables):
        options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
        self._start(torchrun, [*options, str(SCRIPTS / f"{script}.py"), *arguments], 0, variables)

    def under_gosgd(self, script, arguments=(), code=0, options=(), method="gosgd", **variables):
        """Run a script with two workers. With `method=None`, it uses the default method of `gosgd run`."""
        chosen = [] if method is None else ["--exchange", f"method={method}"]
        options = ["run", "--workers", "2", "--run-dir", str(self.folder / f"run-{self._starts}"), *chosen, *options]
        self._start(gosgd, [*options, str(SCRIPTS / f"{script}.py"), *arguments], code, variables)

    def _start(self, program, words, code, variables):
        self._starts += 1
        # Unlike a new interpreter, a forked torchrun worker does not add the script's folder to the import path.
        paths = os.pathsep.join([str(ROOT), str(SCRIPTS)])
        variables = {"NOTES": str(self.notes_folder), "PYTHONPATH": paths, "HF_HUB_OFFLINE": "1", **variables}
        self.output = self._with_libraries(self.work, program, words, code, variables)

    @contextlib.contextmanager
    def output_on_failure(self):
        try:
            yield
        except Exception as error:
            message = f"{error}\n\nThe launcher's output in {self.work}:\n{self.output}"
            raise AssertionError(message).with_traceback(error.__traceback__) from None

    def notes(self, kind, rank=None):
        """Return the notes (JSON records written by the script) of one kind, from one rank or from all ranks."""
        paths = sorted(self.notes_folder.glob(f"rank-{'*' if rank is None else rank}.jsonl"))
        notes = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
        return [note for note in notes if note["kind"] == kind]

    def batches(self, epoch, rank=None):
        return [note for note in self.notes("batch", rank) if note["epoch"] == epoch]

    def samples(self):
        """Return for each epoch how often each sample was trained on, summed over all ranks."""
        epochs = collections.defaultdict(collections.Counter)
        for note in self.notes("batch"):
            epochs[note["epoch"]].update(note["rows"])
        return dict(sorted(epochs.items()))


def files(folder):
    """Return the names of the files that a script has written."""
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()} - {"output"}


def held_out_logits(path):
    """Return the logits of a saved model for the whole test set, computed in this process."""
    state = load_file(path) if path.suffix == ".safetensors" else torch.load(path)
    state = state.get("state_dict", state)
    state = {name.removeprefix("net."): value for name, value in state.items() if name.startswith("net.")} or state
    model = Net(backbone="backbone.0.weight" in state).eval()
    model.load_state_dict(state)
    with torch.no_grad():
        return model(TEST.tensors[1])


def held_out_loss(path):
    return cross_entropy(held_out_logits(path), TEST.tensors[2]).item()
