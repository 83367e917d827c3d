"""`python -m benchmarks.time_to_loss.paced SECONDS MODULE ...` pads each forward and backward pass of a module.

Each emulated host then has a constant speed, although all share this machine's CPUs. The optimizer's update,
compression and waiting come on top. `SECONDS,JITTER,SEED` adds the stragglers of a simulated job with that seed.
`SECONDS,JITTER,SEED,MICRO_BATCHES` divides the time evenly among the passes of a step.
"""

import os
import runpy
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from weakref import WeakSet

from torch import nn
from torch.autograd.graph import register_multi_grad_hook
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes


def pace(seconds: float | Callable[[int], float], micro_batches: int = 1) -> None:
    """Install global hooks, which forked workers inherit and which run before those of an exchange."""
    deadline: float | None = None
    passes: Counter[int] = Counter()  # by process, because the launcher takes a trial step before it forks
    watched_models: WeakSet[nn.Module] = WeakSet()

    def before_forward(model: nn.Module, _: object) -> None:
        nonlocal deadline
        if deadline is None:
            step_s = seconds(passes[os.getpid()] // micro_batches) if callable(seconds) else seconds
            deadline = time.monotonic() + step_s / micro_batches
            if micro_batches > 1 and model not in watched_models:
                watched_models.add(model)
                register_multi_grad_hook(list(model.parameters()), end_pass)

    def end_pass(*_: object) -> None:
        nonlocal deadline
        if deadline:  # an outer optimizer steps without a forward pass
            time.sleep(max(0, deadline - time.monotonic()))
            passes[os.getpid()] += 1
        deadline = None

    register_module_forward_pre_hook(before_forward)
    register_optimizer_step_pre_hook(end_pass)


def step_times(seconds: str, jitter: str = "0", seed: str = "0") -> Callable[[int], float]:
    """Return the duration of each step on this host, which has one worker."""
    options = SimulateConfig.of(step_time=float(seconds), jitter=float(jitter))
    times = StepTimes(options, int(os.getenv("WORLD_SIZE", "1")), int(seed))
    return partial(times.of, int(os.getenv("RANK", "0")))


if __name__ == "__main__":
    words = sys.argv.pop(1).split(",")
    pace(step_times(*words[:3]), *map(int, words[3:]))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
