"""How long torchrun and SLURM wait after their SIGTERM before they kill a job, whatever its grace period is."""

import contextlib
import math
import os
import re
import subprocess
from pathlib import Path

from gosgd.utils.installed_packages import installed_version

_DEFAULT_S = 30.0  # of both


def _torchrun_timeout_s() -> float:
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return math.inf
    if re.match(r"2\.1[01]\.", installed_version("torch") or ""):  # which have no such setting
        return _DEFAULT_S
    values = [os.environ.get(name) for name in ("PET_SHUTDOWN_TIMEOUT", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT")]
    with contextlib.suppress(OSError):  # torchrun does not pass its options on
        arguments = Path(f"/proc/{os.getppid()}/cmdline").read_text(errors="replace")
        values[:0] = re.findall(r"--shutdown[-_]timeout[=\0](\d+)", arguments)
    return float(next(filter(None, values), _DEFAULT_S))


def _slurm_timeout_s() -> float:
    if "SLURM_JOB_ID" not in os.environ:
        return math.inf
    with contextlib.suppress(OSError, subprocess.SubprocessError):  # a container may lack scontrol
        config = subprocess.check_output(["scontrol", "show", "config"], stderr=subprocess.DEVNULL, timeout=5)
        if match := re.search(rb"^KillWait\s*=\s*(\d+)", config, re.MULTILINE):
            return float(match[1])
    return _DEFAULT_S


def likely_grace_s(grace_s: float) -> float:
    """Return the part of the grace period that a worker can count on. Unlike a launcher, it does not query SLURM."""
    return min(grace_s, _torchrun_timeout_s(), _DEFAULT_S if "SLURM_JOB_ID" in os.environ else math.inf)


def describe_early_kills(grace_s: float, setting: str) -> list[str]:
    """Return a warning for each launcher that kills sooner than `grace_s`, which the user has set with `setting`."""
    fixes = {
        "torchrun": f"give it --shutdown-timeout={math.ceil(grace_s)}, which needs torch 2.12 or newer",
        "SLURM": "only the signal before the time limit leaves more; ask your administrator to raise KillWait",
    }
    return [
        f"warning: {launcher} kills the workers {timeout_s:g} s after its SIGTERM, before {setting} = {grace_s:g} s"
        f" have passed; {fixes[launcher]}"
        for launcher, timeout_s in zip(fixes, (_torchrun_timeout_s(), _slurm_timeout_s()), strict=True)
        if timeout_s < grace_s
    ]


def launcher_settings() -> str:
    """Return the settings to raise together with the grace period, as a suffix for a message."""
    names = {"TORCHELASTIC_RUN_ID": "torchrun's --shutdown-timeout", "SLURM_JOB_ID": "SLURM's KillWait"}
    return "".join(f" and {name}" for variable, name in names.items() if variable in os.environ)
