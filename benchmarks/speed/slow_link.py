"""Part of `speed.hosts`: what a slow link adds to a whole `gosgd train` command on four hosts."""

import contextlib
import math
import time
from typing import Any

from benchmarks.common import network_namespaces
from benchmarks.common.joining_hosts import settings, torchrun
from gosgd.trainers.run_files.run_directory import read_lines

_HOSTS = 4
_STEP_S = 0.25
_METHODS: dict[str, dict[str, Any]] = {"gosgd": {"rho": "auto", "compress": "int8"}, "async_diloco": {}}


def _train(job: dict[str, Any], mbits: float | None) -> dict[str, float]:
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(network_namespaces.network(_HOSTS))
        for host in range(_HOSTS):
            if mbits:
                net.limit(host, mbits, queue_ms=50, also_received=True, burst_kb=32)
        commands = stack.enter_context(torchrun(net, job))
        summary = commands[0].wait()
        # Imports take a varying time, and do not use the link.
        built_at = max(command.built_at(process) for command in commands for process in command.step_times())
        ended_at = time.monotonic()
        step_times = [times for command in commands for times in command.step_times().values()]
        evaluations = read_lines(commands[0].directory.metrics)
        return {
            "seconds": ended_at - built_at,
            "start_s": max(times[0] for times in step_times) - built_at,
            "finish_s": ended_at - max(times[-1] for times in step_times),
            "sent_bytes": summary["sent_bytes_per_worker"],
            "partial_evaluations": sum("missing_workers" in line for line in evaluations),
        }


def measure(mbits: float, steps: int) -> dict[str, Any]:
    """Train a model whose copy takes about 8 s on the link, and print the comparison with an unlimited link."""
    width = round(500 * math.sqrt(mbits))
    copy_s = 32 * (width**2 + 76 * width + 10) / (1e6 * mbits)  # 64 inputs, two hidden layers and 10 classes
    found: dict[str, Any] = {"mbits": mbits, "steps": steps, "copy_s": copy_s}
    for method, options in _METHODS.items():
        job = settings([width, width], steps, _STEP_S, method=method, **options)
        evaluated_job = job | {"run": {"eval_every": 50, "checkpoint_every": 100}}
        fast, slow = _train(evaluated_job, None), _train(evaluated_job, mbits)
        found[method] = {"unlimited": fast, "limited": slow}
        total, start, finish = ((slow[key] - fast[key]) / copy_s for key in ("seconds", "start_s", "finish_s"))
        print(f"{method}: the link adds the time of {total:.1f} model copies (start {start:.1f}, finish {finish:.1f})")
        if method == "gosgd":
            plain = found[method]["limited without evaluations"] = _train(job, mbits)
            print(f"{method}: evaluations leave {slow['sent_bytes'] / plain['sent_bytes']:.2f} of the bytes")
    return found
