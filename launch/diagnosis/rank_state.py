"""Per-rank diagnostic state, and the files through which workers and supervisors share it."""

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
from gosgd.launch.diagnosis.waits import SequenceNumbers, Wait
from gosgd.utils.atomic_files import write_shm_text

DUMP_SIGNAL = signal.SIGURG
"""Signal that triggers a `faulthandler` stack dump. A process without a handler ignores SIGURG."""
_STALE_AFTER_S = 5.0


class Activity(str, Enum):
    """What a rank's main thread is currently doing."""

    STARTS = "starts"
    WORKS = "works"
    """The thread is making progress, or is evaluating, saving a checkpoint or importing modules."""
    COMPILES = "compiles"
    STANDS = "stands"
    WAITS = "waits"
    """The thread is waiting for other ranks."""
    WAITS_FOR_LOADER = "waits_for_loader"
    WAITS_FOR_GPU = "waits_for_gpu"
    HOLDS_LOCK = "holds_lock"
    """Native code is holding the GIL."""
    STOPPED = "stopped"
    SILENT = "silent"
    """The rank's host is not responding."""
    ENDED = "ended"


class RankState(BaseModel):
    """A snapshot of one rank's state.

    Attributes:
        ranks: a script's initial world size; 0 in a YAML job, where user errors cannot cause a deadlock.
        host: host name and address, in a multi-host job.
        time: timestamp from the host's monotonic clock.
        progress: a script's optimizer step count and training position, which change with every new or replayed step.
        loader: the source line that one of the rank's DataLoader workers is executing.
        is_still: whether the rank has stalled in one wait or on one source line.
        begun: sequence numbers of the latest operations that the rank has started.
        catches_up: whether the rank is still catching up after a restart or resume.
        epochs: the script's epoch count; see `Strategy`.
        has_saved: whether the rank has finished trying to save the model after a deadlock.
        saved: path of the saved model.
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
    begun: SequenceNumbers = {}
    catches_up: bool = False
    epochs: int = 0
    has_saved: bool = False
    saved: str = ""
    findings: list[Finding] = []


class ProcessReport(BaseModel):
    """The periodic report that a process writes for its supervisor.

    Attributes:
        worker: index of the worker that the process belongs to.
        group_size: number of ranks per worker.
        thread: native thread ID of the reporter thread.
        stacks: stack traces of all threads, included only while the process makes no progress.
    """

    state: RankState
    worker: int
    group_size: int
    thread: int
    stacks: str = ""


class HostDiagnosis(BaseModel):
    """The rank states that a supervisor publishes for other hosts and for `gosgd status`.

    Attributes:
        deadlock: the lines of the deadlock report, if the supervisor is ending the job because of a deadlock.
    """

    states: list[RankState] = []
    deadlock: list[str] = []

    def as_unresponsive(self) -> HostDiagnosis:
        """Return a copy with all ranks marked unresponsive, for a host that has stopped responding."""
        unknown = {"activity": Activity.SILENT, "place": None, "loader": None, "wait": None}
        return HostDiagnosis(states=[state.model_copy(update=unknown) for state in self.states])


class DiagnosisFiles:
    """Diagnosis files in a host's shared-memory directory. Writes are skipped if the directory is full or deleted."""

    def __init__(self, job: ShmDirectory) -> None:
        self._folder = job.top_level_directory().path

    def write_report(self, report: ProcessReport) -> None:
        self._write(f"report-{report.state.rank}.json", report.model_dump_json())

    def reports(self) -> list[ProcessReport]:
        """Return the last report of each rank."""
        texts = [_read(path) for path in self._folder.glob("report-*.json")]
        return sorted(
            (ProcessReport.model_validate_json(text) for text in texts if text), key=lambda report: report.state.rank
        )

    def dump(self, rank: int) -> Path:
        """Return the path of the file that collects a rank's `faulthandler` dumps and exception traceback."""
        return self._folder / f"dump-{rank}.txt"

    def write_error(self, worker: int, error: str) -> None:
        """Record a description of the exception that terminated a worker, including the step."""
        self._write(f"exception-{worker}.txt", error)

    def take_error(self, worker: int) -> str:
        """Return and delete the error recorded by `write_error`, or an empty string if there is none."""
        path = self._folder / f"exception-{worker}.txt"
        error = _read(path)
        path.unlink(missing_ok=True)
        return error

    def write_diagnosis(self, first_worker: int, diagnosis: HostDiagnosis) -> None:
        """Overwrite a supervisor's diagnosis file. A host can have several supervisors, for example after `--join`."""
        self._write(f"diagnosis-{first_worker}.json", diagnosis.model_dump_json())

    def diagnoses(self) -> dict[int, HostDiagnosis]:
        """Return the diagnosis of each live supervisor, keyed by the rank of its first worker."""
        diagnoses = {}
        for path in self._folder.glob("diagnosis-*.json"):
            with contextlib.suppress(FileNotFoundError):
                if time.time() - path.stat().st_mtime < _STALE_AFTER_S:
                    diagnoses[int(path.stem.partition("-")[2])] = HostDiagnosis.model_validate_json(path.read_text())
        return diagnoses

    def _write(self, name: str, text: str) -> None:
        with contextlib.suppress(OSError):
            write_shm_text(self._folder / name, text)


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""
