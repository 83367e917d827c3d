"""Keeps the commands of earlier releases working, such as `python -m benchmarks.exchange`.

Python asks the finder of this module for names that it has found no file for. The finder answers with a module of two
lines that runs or imports the present one. Only the standard library is imported here, because the workers of other
libraries import the package `benchmarks` in environments without gosgd.
"""

from __future__ import annotations

import importlib
import runpy
import sys
from collections.abc import Sequence
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

# For the name of a folder, `python -m` looks for the module `__main__` in that folder.
MOVED = {
    "benchmarks.consensus": "benchmarks.accuracy.consensus",
    "benchmarks.exchange": "benchmarks.speed.exchange",
    "benchmarks.faults.__main__": "benchmarks.faults.disturbed_job",
    "benchmarks.gap_to_fully_sync": "benchmarks.accuracy.gap_to_fully_sync",
    "benchmarks.hosts": "benchmarks.speed.hosts",
    "benchmarks.maxmin": "benchmarks.accuracy.maxmin",
    "benchmarks.memory": "benchmarks.speed.memory",
    "benchmarks.peers": "benchmarks.other_libraries",
    "benchmarks.regularizers": "benchmarks.speed.regularizers",
    "benchmarks.scaling": "benchmarks.speed.scaling",
    "benchmarks.sleeping_optimizer": "benchmarks.common.sleeping_optimizer",  # Job files name its optimizer.
    "benchmarks.slow_worker": "benchmarks.speed.slow_worker",
    "benchmarks.small_sample": "benchmarks.accuracy.small_sample",
    "benchmarks.stopped_workers": "benchmarks.faults.stopped_workers",
    "benchmarks.stress": "benchmarks.faults.stress",
    "benchmarks.tables": "benchmarks.accuracy.tabular_data",
    "benchmarks.tabular_data": "benchmarks.accuracy.tabular_data",
    "benchmarks.thesis": "benchmarks.papers",
    "benchmarks.trainer": "benchmarks.speed.trainer",
}

REMOVED = {
    "benchmarks.accuracy.__main__": (
        "run `python -m benchmarks.papers comparison_digits`, `comparison_mnist` or `comparison_cifar10`"
    ),
    "benchmarks.gpu_curves": "`gosgd report RUN_DIR` plots the loss of a run",
    "benchmarks.wires": "`python -m benchmarks.papers comparison_digits` compares the accuracy with 16-bit messages",
}


class _Finder(MetaPathFinder):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in MOVED or name in REMOVED:
            return ModuleSpec(name, _Loader())
        return None


class _Loader(InspectLoader):
    def get_source(self, name: str) -> str:
        return f"from {__name__} import forward\nforward({name!r}, as_command=__name__ == '__main__')\n"


def install() -> None:
    """Make the earlier names available to `import` and to `python -m`."""
    sys.meta_path.append(_Finder())


def forward(name: str, as_command: bool) -> None:
    """Run or import the module that has replaced the module `name`. A removed command exits with code 2."""
    if name in REMOVED:
        message = f"{name.removesuffix('.__main__')} was removed: {REMOVED[name]}"
        if not as_command:
            raise ModuleNotFoundError(message, name=name)
        print(message, file=sys.stderr)
        raise SystemExit(2)
    if as_command:
        # With alter_sys, the processes that a benchmark spawns find its functions in `__main__`.
        runpy.run_module(MOVED[name], run_name="__main__", alter_sys=True)
    else:
        sys.modules[name] = importlib.import_module(MOVED[name])
