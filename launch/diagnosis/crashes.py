"""Why a worker has died: the line of a segmentation fault, a lack of memory, or an error that it has had before."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs.user_code_location import CodeOrigin, origin_of
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.local_ranks import StackFiles
from gosgd.launch.diagnosis.rank_state import DiagnosisFiles
from gosgd.launch.diagnosis.stacks import dumped_stacks, in_loader_process, place_in
from gosgd.utils.usable_memory import available_memory, out_of_memory_kills

_FATAL = re.compile(r"Fatal Python error: (.+)")


class Crashes:
    """Explains the failures of the workers of one supervisor, also across new starts of the whole job."""

    def __init__(self, stacks: StackFiles) -> None:
        self._stacks = stacks
        self._kills = out_of_memory_kills()
        self._errors: dict[int, list[str]] = {}

    def explain(self, job: ShmDirectory, worker: int, code: int, step: int, output: Sequence[str]) -> str:
        """Return words that continue `worker N was killed by ...`, or none. Call it once for a failure.

        Args:
            step: of the job.
            output: the end of its standard error, to which `faulthandler` writes if the script has enabled it too.
        """
        files = DiagnosisFiles(job)
        dumps = {one.state.rank: _take(files.dump(one.state.rank)) for one in files.reports() if one.worker == worker}
        for rank, text in dumps.items():
            if text:
                self._stacks.add(rank, "failure", text)
        fault = next(filter(None, map(_describe_fault, [*dumps.values(), "\n".join(output)])), "")
        error = files.take_error(worker) or (f"{fault} in step {step}" if fault and step else "")
        self._errors[worker] = [*self._errors.get(worker, [])[-1:], error]
        return fault or self._describe_lack_of_memory(code, output)

    def has_returned(self, worker: int) -> bool:
        """Return whether the last two failures of a worker were the same exception or fault at the same step."""
        errors = self._errors.get(worker, [])
        return len(errors) == 2 and errors[0] == errors[1] != ""

    def _describe_lack_of_memory(self, code: int, output: Sequence[str]) -> str:
        has_lost_loader = any("DataLoader worker (pid" in line for line in output[-3:])
        if not (code == -signal.SIGKILL or has_lost_loader) or out_of_memory_kills() <= self._kills:
            return ""
        self._kills += 1
        who = "a loader process" if code > 0 else "it"
        return f" (out of memory: the kernel has killed {who}; the job may use {available_memory() / 2**30:.1f} GiB)"


def _take(path: Path) -> str:
    """Return the text of a dump, and empty it: the worker's next process may die before it opens the file."""
    with contextlib.suppress(OSError), path.open("r+", errors="replace") as file:
        text = file.read()
        file.truncate(0)
        return text
    return ""


def _describe_fault(dump: str) -> str:
    if (fatal := _FATAL.search(dump)) is None:
        return ""
    stacks = dumped_stacks(dump[fatal.end() :])
    current = next((stack for title, stack in stacks.items() if title.startswith("Current")), ())
    # A thread of autograd or of a library has no line of the user, but the main thread has led to its work.
    is_users = any(origin_of(one.file) is CodeOrigin.USER for one in current)
    stack = current if is_users or not stacks else [*stacks.values()][-1]
    own = in_loader_process(stack)
    if (place := place_in(own, Path.cwd())) is None:
        return ""
    return f" ({fatal[1].lower()}{' in a loader process' if own != stack else ''} at {place})"
