"""Makes the tasks of one SLURM job step the workers of one job, by deriving torchrun's variables from srun's."""

import contextlib
import os
import re
import zlib
from pathlib import Path

from gosgd.utils.errors import UserError

SEPARATE_JOBS_HINT = "for a separate job in each task, set WORLD_SIZE=1"
_PORTS = range(20_000, 30_000)  # below the ephemeral ports, which any connection may take
_LAUNCHER_VARIABLES = ("TORCHELASTIC_RUN_ID", "GOSGD_JOB")


def srun_tasks() -> int:
    """Return the number of tasks that srun has started together with this process, or 1 if it has not started it.

    The result is also 1 if a launcher or the user has numbered the workers in another way.
    """
    # Unlike SLURM_NTASKS, this describes a step, and not the allocation in which a batch script or salloc's shell runs.
    tasks = os.environ.get("SLURM_STEP_NUM_TASKS", "")
    if not tasks.isdecimal() or "SLURM_PROCID" not in os.environ or any(map(os.environ.get, _LAUNCHER_VARIABLES)):
        return 1
    numbering = {"RANK": os.environ["SLURM_PROCID"], "WORLD_SIZE": tasks}
    if any(os.environ.get(name, value) != value for name, value in numbering.items()):
        return 1
    return 1 if _is_in_shell_or_batch_script() else int(tasks)


def adopt_srun_task() -> None:
    """If this process is one of several tasks of srun, set those of torchrun's variables that are missing.

    Raises:
        UserError: the address of the first node is unknown.
    """
    tasks = srun_tasks()
    if tasks == 1:
        return
    # Steps and jobs can share a node. With a sum of the ids, step 1 would get the port of the next job's step 0.
    step = f"{os.environ.get('SLURM_JOB_ID')}.{os.environ.get('SLURM_STEP_ID')}"
    variables = {
        "RANK": os.environ["SLURM_PROCID"],
        "LOCAL_RANK": os.environ.get("SLURM_LOCALID", os.environ["SLURM_PROCID"]),
        "WORLD_SIZE": str(tasks),
        "MASTER_ADDR": os.environ.get("MASTER_ADDR") or _first_node(tasks),
        "MASTER_PORT": str(_PORTS[zlib.crc32(step.encode()) % len(_PORTS)]),
    }
    for name, value in variables.items():
        os.environ.setdefault(name, value)


def check_single_task(launcher: str, fix: str) -> None:
    """Raise `UserError` if srun has started several copies of a `launcher` that starts a whole job itself."""
    if (tasks := srun_tasks()) > 1:
        raise UserError(
            f"got {tasks} tasks of srun, expected one, because {launcher} starts its own workers; {fix}"
            f" ({SEPARATE_JOBS_HINT})"
        )


def _first_node(tasks: int) -> str:
    """Return the address of task 0, from a list of nodes such as `rack2-gpu[07-09,12],cpu3`."""
    nodes = re.sub(r"\[(\d+)[^\]]*\]", r"\1", os.environ.get("SLURM_STEP_NODELIST", ""))
    if os.environ.get("SLURM_STEP_NUM_NODES") == "1":
        return "127.0.0.1"
    if not nodes:
        raise UserError(
            f"got {tasks} tasks of srun without SLURM_STEP_NODELIST, expected the nodes of the step; set MASTER_ADDR to"
            " the first node, or start the job with `gosgd launch slurm`"
        )
    return nodes.partition(",")[0]


def _is_in_shell_or_batch_script() -> bool:
    """Return whether this process runs in the shell of `srun --pty`, or in a batch script that a step has submitted.

    Both have a step's variables, but no other task runs their commands. The variables alone cannot tell, because steps
    and jobs inherit those of the shell that starts them. So look at the process that SLURM has started.
    """
    may_have_terminal = "SLURM_PTY_PORT" in os.environ and os.environ["SLURM_PROCID"] == "0"
    task = os.environ.get("SLURM_TASK_PID")
    if task is None:
        return may_have_terminal
    process = Path("/proc", task) if Path("/proc", task).exists() else Path("/proc/self")  # a container may hide it
    _, parent, _, _, terminal, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
    if may_have_terminal and int(terminal) and task != str(os.getpid()):
        return True
    with contextlib.suppress(OSError):
        return re.match(rb"slurmstepd: \[\d+\.batch\]", Path(f"/proc/{int(parent)}/cmdline").read_bytes()) is not None
    return False
