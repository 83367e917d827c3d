"""Finds the processes that keep a job from ending, because they are suspended or blocked."""

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.supervised_process import WorkerProcess

WAIT_S = 90.0
"""Peers that have finished stay for two minutes, and must still be there to write the final model."""
_SAMPLES_PER_WAIT = 10
_IDLE_CPU_SHARE = 0.01
"""A process that only polls for something uses less of a CPU."""


class UnresponsiveWatch:
    """Waits until nothing has happened for `wait_s`. A worker that computes gets all the time that it needs."""

    def __init__(self, view: JobView, plan: JobSpec, load_factor: float) -> None:
        self._view = view
        self._is_asynchronous = plan.method_traits.rejoins and not plan.method_traits.steps_together
        self._kills_blocked = self._is_asynchronous and not plan.runs_script()  # which may wait for other things
        self.wait_s = WAIT_S * load_factor
        self._sampled_at = time.monotonic()
        self._state: object = None
        self._cpu_s: dict[int, float] = {}
        self._quiet_samples = 0

    def is_due(self) -> bool:
        return time.monotonic() - self._sampled_at >= self.wait_s / _SAMPLES_PER_WAIT

    def poll(self, processes: Sequence[WorkerProcess], is_ending: bool, has_other_hosts: bool) -> list[WorkerProcess]:
        """Return the processes to kill. Samples are counted, as the launcher may have been suspended with the job."""
        self._sampled_at = time.monotonic()
        running = {process.pid: process for process in processes if process.pid is not None}
        may_pause = not (is_ending or (has_other_hosts and self._is_asynchronous))  # nobody waits for it yet
        suspects = [
            pid for pid, process in running.items() if _is_suspended(pid) and (process.rank is None or not may_pause)
        ]
        if not suspects and is_ending and self._kills_blocked:
            suspects = [pid for pid, process in running.items() if self._has_steps_left(process)]
        progress = sum(status.step + status.beat for status in map(self._view.status, self._view.all_members()))
        cpu_s = {pid: _cpu_seconds(pid) for pid in suspects}
        if (suspects, progress) != self._state or any(
            abs(seconds - self._cpu_s[pid]) > _IDLE_CPU_SHARE * WAIT_S for pid, seconds in cpu_s.items()
        ):
            self._state, self._cpu_s, self._quiet_samples = (suspects, progress), cpu_s, 0
        self._quiet_samples += 1
        return [running[pid] for pid in suspects] if self._quiet_samples > _SAMPLES_PER_WAIT else []

    def _has_steps_left(self, process: WorkerProcess) -> bool:
        if process.rank is None:
            return False
        member = self._view.newest(process.rank)
        return member is None or not self._view.status(member).finished


def _with_descendants(pid: int) -> list[psutil.Process]:
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


def _is_suspended(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    return False


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a worker and its children, without gosgd's threads, which also run while it is blocked."""
    seconds = 0.0
    for process in _with_descendants(pid):
        with contextlib.suppress(psutil.Error, OSError):
            for thread in process.threads():
                if (
                    not Path(f"/proc/{process.pid}/task/{thread.id}/comm").read_text().startswith("gosgd-")
                    or thread.id == process.pid
                ):
                    seconds += thread.user_time + thread.system_time
    return seconds
