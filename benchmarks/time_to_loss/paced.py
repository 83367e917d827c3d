"""`python -m benchmarks.time_to_loss.paced SECONDS MODULE ...` pads each forward and backward pass of a module.

Each emulated host then has a constant speed, although all share this machine's CPUs. The optimizer's update,
compression and waiting come on top.
"""

from __future__ import annotations

import runpy
import sys
import time

from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook


def pace(seconds: float) -> None:
    """Install global hooks, which forked workers inherit and which run before those of an exchange."""
    deadline: float | None = None

    def before_forward(*_: object) -> None:
        nonlocal deadline
        deadline = deadline or time.monotonic() + seconds

    def before_update(*_: object) -> None:
        nonlocal deadline
        if deadline:  # an outer optimizer steps without a forward pass
            time.sleep(max(0, deadline - time.monotonic()))
        deadline = None

    register_module_forward_pre_hook(before_forward)
    register_optimizer_step_pre_hook(before_update)


if __name__ == "__main__":
    pace(float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
