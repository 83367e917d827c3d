"""Runs the scripts in the folder `scripts` on GPUs, under torchrun or `gosgd run`."""

import os
from pathlib import Path

import torch
from support.commands import Command, environment
from support.gpus import Log, gosgd_with_forks
from support.interpreters import torchrun

SCRIPTS = Path(__file__).parent / "scripts"


class Job:
    """One launch of a script, in its own folder.

    Args:
        start: a function that runs a program, with the same signature as the fixture `with_libraries`.
    """

    def __init__(self, folder, start=None):
        self.folder, self.log, self.output = folder, Log(folder / "stand-in.log"), ""
        self._start = start or _in_fork

    def under_torchrun(self, words, ranks=2):
        return self._run(
            torchrun, ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"], words, 0, {}
        )

    def under_gosgd(self, words, options="", ranks=2, code=0, program=gosgd_with_forks, **variables):
        return self._run(program, ["run", f"--workers={ranks}", *options.split()], words, code, variables)

    def _run(self, program, options, words, code, variables):
        script, *arguments = words.split()
        # Unlike a new interpreter, a forked torchrun worker does not add the script's folder to the import path.
        paths = os.pathsep.join([environment()["PYTHONPATH"], str(SCRIPTS)])
        variables = {"PYTHONPATH": paths, "STANDIN_LOG": str(self.log.path), "HF_HUB_OFFLINE": "1", **variables}
        self.output = self._start(self.folder, program, [*options, str(SCRIPTS / script), *arguments], code, variables)
        print(self.output)  # pytest shows this if the test fails
        return self

    def result(self, rank=0):
        return torch.load(self.folder / f"result-{rank}.pt", map_location="cpu")


def _in_fork(folder, program, arguments, expected_code, variables):
    with Command(folder, arguments, environment() | variables, program) as process:
        output = "".join(process.communicate())
    assert process.returncode == expected_code, output
    return output
