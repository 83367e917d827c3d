"""Runs `gosgd train` in forks of the benchmark, so that the import of torch is not part of any measurement."""

import atexit
import importlib
import json
import multiprocessing
import os
import sys
from collections.abc import Callable, Sequence
from multiprocessing.connection import wait
from pathlib import Path

from benchmarks.common.train_command import Settings
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.run_reader import RunData, read_all

FORK = multiprocessing.get_context("fork")


def train(settings: Settings, folder: Path, hosts: Sequence[Callable[[], None]] = (lambda: None,)) -> RunData:
    """Train with one command for each of `hosts`, and read the run."""
    config = folder.with_suffix(".yaml")
    config.write_text(json.dumps(settings))
    run_on(hosts, ["train", str(config), f"run.dir={folder}", "run.tensorboard=false"], folder.with_suffix(".log"))
    return read_all([folder])[0]


def run_on(hosts: Sequence[Callable[[], None]], arguments: Sequence[str], log: Path) -> None:
    """Run a gosgd command once for each of `hosts`, which prepare their processes.

    Raises:
        RuntimeError: a command has failed.
    """
    for module in ("torch._dynamo", "gosgd.launch.jobs.yaml_definition"):
        importlib.import_module(module)

    def run(prepare: Callable[[], None]) -> None:
        atexit._clear()  # a worker runs these functions, which would remove the benchmark's temporary folders
        with log.open("a") as output:
            for descriptor in (1, 2):
                os.dup2(output.fileno(), descriptor)
        prepare()
        sys.exit(main(arguments))

    processes = [FORK.Process(target=run, args=(prepare,)) for prepare in hosts]
    for process in processes:
        process.start()
    try:
        while not any(one.exitcode for one in processes) and (alive := [one for one in processes if one.is_alive()]):
            wait([process.sentinel for process in alive])
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.join()
    if any(process.exitcode for process in processes):
        raise RuntimeError(f"gosgd {arguments[0]} has failed:\n{log.read_text()[-3000:]}")
