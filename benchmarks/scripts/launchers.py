"""Starts a script with torchrun or with `gosgd run`."""

import os
import subprocess
import sys
from pathlib import Path


def torchrun(ranks: int) -> list[str]:
    """Return the module and the options that start a script on this host."""
    return ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]


def gosgd_run(workers: int) -> list[str]:
    """Return the same for `gosgd run`."""
    return ["gosgd", "run", "--workers", str(workers)]


def run(launcher: list[str], script: list[str], folder: Path, **variables: str) -> str:
    """Run a script in a folder, with one thread in each process, and return its output."""
    command = [sys.executable, "-m", *launcher, *script]
    paths = os.pathsep.join(filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": paths} | variables
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} has failed:\n{done.stderr}")
    return done.stdout + done.stderr
