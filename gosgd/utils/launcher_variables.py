"""Reads the variables of torchrun, srun and mpirun. They either describe one job, or the process stops."""

import contextlib
import os
import re
import zlib
from pathlib import Path

from gosgd.utils.errors import UserError

SEPARATE_JOBS_HINT = "for a separate job in each task, set RANK=0 and WORLD_SIZE=1"
_PORTS = range(20_000, 30_000)  # below the ephemeral ports, which any connection may take
_LAUNCHER_VARIABLES = ("TORCHELASTIC_RUN_ID", "GOSGD_JOB")


def whole_number(name: str) -> int | None:
    """Return the value of an environment variable, or None if it is unset or empty."""
    text = os.environ.get(name, "").strip()
    try:
        return int(text) if text else None
    except ValueError:
        raise UserError(f"got {name}={text!r} in the environment, expected a whole number") from None


def srun_tasks(is_command: bool = False) -> int:
    """Return the number of tasks that srun has started together with this process, or 1 if it has not started it.

    The result is also 1 if a launcher or the user has numbered the workers in another way.

    Args:
        is_command: whether this is a gosgd command, which unlike a script cannot be one of several that a task spawns.

    Raises:
        UserError: RANK or WORLD_SIZE contradicts the variables of srun or mpirun.
    """
    if any(map(os.environ.get, _LAUNCHER_VARIABLES)):
        return 1
    rank, workers = whole_number("RANK"), whole_number("WORLD_SIZE")
    # Unlike SLURM_NTASKS, this describes a step, and not the allocation in which a batch script or salloc's shell runs.
    tasks, task = whole_number("SLURM_STEP_NUM_TASKS"), whole_number("SLURM_PROCID")
    for name in ("OMPI_COMM_WORLD_SIZE", *([] if tasks else ["PMI_SIZE"])):  # srun may set the second one
        if (processes := whole_number(name) or 1) > 1:
            if rank is None or workers is None:
                raise UserError(
                    f"got {name}={processes} with {_describe('RANK', 'WORLD_SIZE')}, expected both, because each"
                    " process of mpirun would train alone; export them, LOCAL_RANK, MASTER_ADDR and MASTER_PORT, or use"
                    " torchrun"
                )
            return 1
    if tasks is None or tasks < 2 or task is None:
        return 1
    if rank in (None, task) and workers in (None, tasks):
        return 1 if _is_in_shell_or_batch_script() else tasks
    if workers == 1:  # without a rank, a meeting point shows that the tasks were meant to meet
        is_deliberate = rank == 0 or (rank is None and not os.environ.get("MASTER_ADDR"))
    elif rank is None or workers in (None, tasks):
        is_deliberate = False
    else:  # only task 0 of those that spawn several workers can have one with its own number
        is_deliberate = rank != task or (task == 0 and not is_command)
    if is_deliberate or _is_in_shell_or_batch_script():
        return 1
    raise UserError(
        f"got {_describe('RANK', 'WORLD_SIZE')} in task {task} of srun's {tasks}, expected RANK={task} and"
        f" WORLD_SIZE={tasks}; unset both, or correct them or --ntasks ({SEPARATE_JOBS_HINT}; to number the workers"
        " yourself, unset SLURM_STEP_NUM_TASKS)"
    )


def join_launcher(is_command: bool = False, own_workers: int | None = None) -> None:
    """Complete torchrun's variables if this process is one of several workers, and check that they describe a job.

    Args:
        is_command: whether this is a gosgd command, which starts its own workers unless it has all of the variables.
        own_workers: the number of workers that the user has told the command to start.

    Raises:
        UserError: the variables contradict each other, or one that the job needs is missing.
    """
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        if not os.environ.get(name, "set").strip():  # as after `export WORLD_SIZE=$UNSET`
            del os.environ[name]
    if (tasks := srun_tasks(is_command)) > 1:
        _adopt_task(tasks)
    rank, workers = whole_number("RANK"), whole_number("WORLD_SIZE")
    if "GOSGD_JOB" in os.environ:  # where a worker that joins later has a higher rank
        return
    if not 0 <= (rank or 0) < (1 if workers is None else workers):
        raise UserError(f"got {_describe('RANK', 'WORLD_SIZE')}, expected 0 <= RANK < WORLD_SIZE")
    if workers in (None, 1) or (rank is None and workers == own_workers):
        return
    if rank is None:
        raise UserError(
            f"got WORLD_SIZE={workers} and no RANK, expected a launcher that starts {workers} workers; put srun or"
            " torchrun before the command, or unset WORLD_SIZE"
        )
    if is_command and "LOCAL_RANK" not in os.environ:
        raise UserError(
            f"got {_describe('RANK', 'WORLD_SIZE', 'LOCAL_RANK')}, expected all three in a worker; set LOCAL_RANK to"
            " the worker's index on its host, or start the command with torchrun"
        )


def _describe(*names: str) -> str:
    return " and ".join(f"{name}={os.environ[name]}" if os.environ.get(name) else f"no {name}" for name in names)


def _adopt_task(tasks: int) -> None:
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
    if (tasks := srun_tasks(is_command=True)) > 1:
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
