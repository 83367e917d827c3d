"""What is known about each rank, and the files in which its process and the supervisor keep that."""

from __future__ import annotations

import contextlib
import signal
import time
from enum import Enum
from pathlib import Path

from pydantic import BaseModel

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.findings import Finding
from gosgd.launch.diagnosis.stacks import SourceLocation
from gosgd.launch.diagnosis.waits import Counts, Wait
from gosgd.utils.atomic_files import write_text_in_job

DUMP_SIGNAL = signal.SIGURG
"""Lets `faulthandler` write the stacks of a process. It does no harm to a process that has no handler for it."""
_OUTDATED_S = 5.0


class Activity(str, Enum):
    """What the main thread of a rank does."""

    STARTS = "starts"
    WORKS = "works"
    """It moves through its code, or evaluates, saves or imports."""
    COMPILES = "compiles"
    STANDS = "stands"
    WAITS = "waits"
    """For other ranks."""
    WAITS_FOR_LOADER = "waits_for_loader"
    WAITS_FOR_GPU = "waits_for_gpu"
    HOLDS_LOCK = "holds_lock"
    """Native code holds the interpreter's lock."""
    STOPPED = "stopped"
    SILENT = "silent"
    """Its host does not answer."""
    ENDED = "ended"


class RankState(BaseModel):
    """One process at one moment.

    Attributes:
        ranks: number of ranks with which a script has begun; 0 in a YAML job, which cannot deadlock by a mistake.
        host: its name and address, in a job on several hosts.
        time: of the monotonic clock of its host.
        progress: in a script, its updates and its position, which change with each step that it makes or repeats.
        loader: the line at which one of its loader processes is.
        is_still: whether it has been in the same wait or at the same line for long.
        begun: see `Waits`.
        catches_up: whether it has been restarted or resumed, and does not train yet.
        epochs: see `Strategy`.
        has_saved: whether it has done what it can to save the model after a deadlock.
        saved: the file with that model.
    """

    rank: int
    ranks: int = 0
    pid: int = 0
    host: str = ""
    time: float = 0.0
    progress: tuple[int, ...] = ()
    activity: Activity = Activity.STARTS
    place: SourceLocation | None = None
    loader: SourceLocation | None = None
    wait: Wait | None = None
    is_still: bool = False
    begun: Counts = {}
    catches_up: bool = False
    epochs: int = 0
    has_saved: bool = False
    saved: str = ""
    findings: list[Finding] = []


class ProcessReport(BaseModel):
    """What a process tells its supervisor.

    Attributes:
        worker: the worker that it belongs to, which may have several ranks.
        group_size: the number of these ranks.
        thread: the system's id of the thread that writes the reports.
        stacks: of all threads, if it makes no progress.
    """

    state: RankState
    worker: int
    group_size: int
    thread: int
    stacks: str = ""


class HostDiagnosis(BaseModel):
    """What a supervisor tells those of other hosts, and `gosgd status`.

    Attributes:
        deadlock: the lines about a deadlock for which it ends the job.
    """

    states: list[RankState] = []
    deadlock: list[str] = []

    def fallen_silent(self) -> HostDiagnosis:
        """Return what remains true of this diagnosis when its host no longer answers."""
        unknown = {"activity": Activity.SILENT, "place": None, "loader": None, "wait": None}
        return HostDiagnosis(states=[state.model_copy(update=unknown) for state in self.states])


class DiagnosisFiles:
    """The files of one host, in its job directory. A write is skipped if the job has ended or the memory is full."""

    def __init__(self, job: ShmDirectory) -> None:
        self._folder = job.of_all_shards().path

    def write_report(self, report: ProcessReport) -> None:
        """Replace the report of a rank."""
        self._write(f"report-{report.state.rank}.json", report.model_dump_json())

    def reports(self) -> list[ProcessReport]:
        """Return the last report of each rank."""
        texts = [_read(path) for path in self._folder.glob("report-*.json")]
        return sorted(
            (ProcessReport.model_validate_json(text) for text in texts if text), key=lambda one: one.state.rank
        )

    def dump(self, rank: int) -> Path:
        """Return the file to which `faulthandler` appends in the processes of a rank, and the rank its traceback."""
        return self._folder / f"dump-{rank}.txt"

    def write_error(self, worker: int, error: str) -> None:
        """Record the exception with which a worker ends, in words that include its step."""
        self._write(f"exception-{worker}.txt", error)

    def take_error(self, worker: int) -> str:
        """Return and remove the text of `write_error`, which is empty if there is none."""
        path = self._folder / f"exception-{worker}.txt"
        error = _read(path)
        path.unlink(missing_ok=True)
        return error

    def write_diagnosis(self, first_worker: int, diagnosis: HostDiagnosis) -> None:
        """Replace the diagnosis of a supervisor. A host may have several, as after `--join`."""
        self._write(f"diagnosis-{first_worker}.json", diagnosis.model_dump_json())

    def diagnoses(self) -> dict[int, HostDiagnosis]:
        """Return the diagnosis of each supervisor that still writes one, by its first worker."""
        found = {}
        for path in self._folder.glob("diagnosis-*.json"):
            with contextlib.suppress(FileNotFoundError):
                if time.time() - path.stat().st_mtime < _OUTDATED_S:
                    found[int(path.stem.partition("-")[2])] = HostDiagnosis.model_validate_json(path.read_text())
        return found

    def _write(self, name: str, text: str) -> None:
        with contextlib.suppress(OSError):
            write_text_in_job(self._folder / name, text)


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""
