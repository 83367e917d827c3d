"""Makes the workers of an unchanged script slow, records their steps, and kills one of them once.

Python imports this file at its start if the folder is in PYTHONPATH. The variable SLOW_WORKER holds the arguments of
`SlowWorker` as JSON. Workers may be forks of the process that imports it, so the rank is read at every step.
"""

import json
import os
import runpy
import signal
import sys
import time
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

# Python imports only the first file with this name, and the stand-in for CUDA has one too.
_hidden = PathFinder.find_spec("sitecustomize", [path for path in sys.path if Path(path) != Path(__file__).parent])
_its_variables = runpy.run_path(_hidden.origin) if _hidden is not None and _hidden.origin else {}

import torch  # noqa: E402
from torch.nn.modules.module import register_module_forward_pre_hook  # noqa: E402
from torch.optim.optimizer import register_optimizer_step_post_hook  # noqa: E402


@dataclass
class SlowWorker:
    """Sleeps in the forward pass in proportion to the batch, as a GPU would compute.

    Attributes:
        folder: receives a file for each process, with a line for each step that had a forward pass.
        module: name of a class of modules that runs once in a forward pass, with the batch as its first argument.
        sample_s: seconds of one sample, for each rank.
        kill: the rank that is killed, in the forward pass that follows its step `kill_after`.
        cores: the one to which each rank is bound; empty for any.
        stop_after: the step of a rank that is not killed after which it stops the job, once.
        limit_bytes: of the memory that torch may take on a GPU from the first pass on; 0 for none.
    """

    folder: str
    module: str
    sample_s: list[float]
    kill: int | None
    kill_after: int
    cores: list[int]
    stop_after: int | None
    limit_bytes: int
    _steps: int = 0
    _samples: int = 0
    _began: float = 0.0

    def before_forward(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> None:
        if type(module).__name__ != self.module or not module.training or not torch.is_grad_enabled():
            return
        rank = int(os.environ["RANK"])
        if rank == self.kill and self._steps == self.kill_after:
            killed = Path(self.folder, "killed")
            if not killed.exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
        if (
            rank != self.kill
            and self._steps == self.stop_after
            and not (stopped := Path(self.folder, "stopped")).exists()
        ):
            stopped.touch()
            os.kill(int(os.environ["GOSGD_SUPERVISOR"]), signal.SIGTERM)
        if self.limit_bytes and not self._steps:
            torch.cuda.set_per_process_memory_fraction(self.limit_bytes / torch.cuda.mem_get_info()[1])
        if self.cores and not self._steps:
            for thread in Path("/proc/self/task").iterdir():
                os.sched_setaffinity(int(thread.name), {self.cores[rank]})
        if not self._samples:
            self._began = time.monotonic()
        self._samples += len(inputs[0])
        time.sleep(len(inputs[0]) * self.sample_s[rank])

    def after_step(self, *_: Any) -> None:
        if not self._samples:  # a restarted script repeats this step without computing it
            return
        memory = {"peak": 0, "reserved": 0}
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            memory = {"peak": torch.cuda.max_memory_allocated(), "reserved": torch.cuda.max_memory_reserved()}
        line = json.dumps({"began": self._began, "ended": time.monotonic(), "samples": self._samples, **memory})
        # A restarted script cannot change files that it has not created.
        with Path(self.folder, f"{os.environ['RANK']}-{os.getpid()}.jsonl").open("a") as file:
            file.write(line + "\n")
        self._steps += 1
        self._samples = 0


if "SLOW_WORKER" in os.environ:
    _worker = SlowWorker(**json.loads(os.environ["SLOW_WORKER"]))
    register_module_forward_pre_hook(_worker.before_forward)
    register_optimizer_step_post_hook(_worker.after_step)
