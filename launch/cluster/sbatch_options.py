"""Combines gosgd's requests for CPUs, memory and GPUs with the user's `--sbatch` options."""

import re
import shlex
from argparse import Namespace
from collections.abc import Callable
from typing import Any

from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.errors import print_message
from gosgd.utils.errors import UserError

_RESERVED = re.compile(r"nodes|n?tasks(-per-(node|gpu))?|cpus-per-task|array|signal")
_ALTERNATIVES = {
    "cpus-per-task": re.compile(r"cpus-per-gpu=|tres-per-task=(.*,)?cpu[:=]"),
    "mem": re.compile(r"mem(-per-cpu|-per-gpu)?="),
    "gpus-per-node": re.compile(r"gpus(-per-(node|task|socket))?=|(gres|tres-per-task)=(.*,)?(gres[:/])?gpu([:=,]|$)"),
}
"""For each option that gosgd writes, the options of sbatch that request the same resource."""
_GPUS_OF_NODE = re.compile(r"(?:gpus-per-(?:node|task)=|gres=gpu:)(?:[^:,]+:)?(\d+)")


def check_sbatch_options(given: Namespace) -> None:
    """Raise `UserError` if an `--sbatch` option is malformed, or contradicts an option of gosgd."""
    for option in _options(given):
        reject_control_characters("--sbatch", option)
        name = option.partition("=")[0]
        if not re.fullmatch(r"[a-z][a-z-]+", name):
            raise UserError(
                f"--sbatch: got {option!r}, expected a long option of sbatch, such as qos=high or exclusive"
            )
        if _RESERVED.fullmatch(name):
            raise UserError(
                f"--sbatch: got {name}, which gosgd sets itself; remove it, and see --help for gosgd's own options"
            )
    for name, value in (("cpus-per-task", given.cpus_per_task), ("mem", given.mem)):
        if value is not None and (alternative := _alternative(given, name)):
            raise UserError(
                f"--sbatch: got {alternative} together with --{name} {value}, expected only one of them, because they"
                " request the same resource"
            )


def resource_template_values(given: Namespace, cpus: int, gpus: int, memory: Callable[[], str]) -> dict[str, Any]:
    """Return the variables of slurm_allocation.sh that request resources. What `--sbatch` replaces is None.

    Args:
        memory: estimates the memory of a node, which may take a while.
    """
    gpu_option = _alternative(given, "gpus-per-node")
    if (count := _GPUS_OF_NODE.fullmatch(gpu_option)) and int(count[1]) != gpus:
        print_message(
            f"warning: the job is set up for {gpus} GPUs per node, but --sbatch {gpu_option} requests {count[1]}; there"
            " is one task per node, which starts all its workers"
        )
    return {
        "cpus": None if _alternative(given, "cpus-per-task") else cpus,
        "memory": None if _alternative(given, "mem") else given.mem or memory(),
        "gpus_per_node": None if gpu_option else gpus,
        "site_options": [_directive(option) for option in _options(given)],
    }


def _options(given: Namespace) -> list[str]:
    return [option.removeprefix("--") for option in given.sbatch]


def _alternative(given: Namespace, name: str) -> str:
    """Return the `--sbatch` option that replaces gosgd's option `name`, or "" if there is none."""
    return next(filter(_ALTERNATIVES[name].match, _options(given)), "")


def _directive(option: str) -> str:
    name, separator, value = option.partition("=")
    return f"--{name}={shlex.quote(value)}" if separator else f"--{name}"
