"""`python -m benchmarks.time_to_loss.paced SECONDS MODULE ...` pads each forward and backward pass of a module.

Each emulated host then has a constant speed, although all share this machine's CPUs. The optimizer's update,
compression and waiting come on top. `SECONDS,JITTER,SEED` adds the stragglers of a simulated job with that seed.
"""

import os
import runpy
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes


def pace(seconds: float | Callable[[int], float]) -> None:
    """Install global hooks, which forked workers inherit and which run before those of an exchange."""
    deadline: float | None = None
    steps: Counter[int] = Counter()  # by process, because the launcher takes a trial step before it forks

    def before_forward(*_: object) -> None:
        nonlocal deadline
        if deadline is None:
            step_s = seconds(steps[os.getpid()]) if callable(seconds) else seconds
            deadline = time.monotonic() + step_s

    def before_update(*_: object) -> None:
        nonlocal deadline
        if deadline:  # an outer optimizer steps without a forward pass
            time.sleep(max(0, deadline - time.monotonic()))
            steps[os.getpid()] += 1
        deadline = None

    register_module_forward_pre_hook(before_forward)
    register_optimizer_step_pre_hook(before_update)


def step_times(seconds: str, jitter: str = "0", seed: str = "0") -> Callable[[int], float]:
    """Return the duration of each step on this host, which has one worker."""
    options = SimulateConfig.of(step_time=float(seconds), jitter=float(jitter))
    times = StepTimes(options, int(os.getenv("WORLD_SIZE", "1")), int(seed))
    return partial(times.of, int(os.getenv("RANK", "0")))


if __name__ == "__main__":
    pace(step_times(*sys.argv.pop(1).split(",")))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
