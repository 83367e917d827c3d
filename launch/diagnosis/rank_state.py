"""Per-rank diagnostic state, and the files through which workers and supervisors share it."""

import contextlib
import signal
import time
from enum import StrEnum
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


class Activity(StrEnum):
    """What a rank's main thread is currently doing."""

    STARTS = "starts"
    WORKS = "works"  # making progress, or evaluating, saving a checkpoint or importing modules
    COMPILES = "compiles"
    STANDS = "stands"  # stalled on one source line
    WAITS = "waits"  # waiting for other ranks
    WAITS_FOR_LOADER = "waits_for_loader"
    WAITS_FOR_GPU = "waits_for_gpu"
    HOLDS_LOCK = "holds_lock"  # native code is holding the GIL
    STOPPED = "stopped"  # suspended by a signal or a debugger
    SILENT = "silent"  # the rank's host is not responding
    ENDED = "ended"


class RankState(BaseModel):
    """A snapshot of what one rank is doing, for hang detection."""

    rank: int
    ranks: int = 0  # initial world size, or 0 to skip deadlock detection (as gosgd's built-in training loop does)
    pid: int = 0
    host: str = ""  # host name and address, in a multi-host job
    time: float = 0.0  # timestamp from the host's monotonic clock
    progress: tuple[int, ...] = ()  # the training script's step counters; any change shows that the rank is not hung
    activity: Activity = Activity.STARTS
    place: SourceLocation | None = None  # the source line that the rank is executing
    loader: SourceLocation | None = None  # the source line that one of the rank's DataLoader workers is executing
    wait: Wait | None = None  # the communication operation that the rank is waiting for
    is_still: bool = False  # whether the rank has stalled in one operation or on one source line
    transferred_bytes: int = 0  # bulk data that the rank has sent and received during its current wait
    begun: SequenceNumbers = {}  # sequence numbers of the latest communication operations that the rank has started
    catches_up: bool = False  # whether the rank is still catching up with its peers after a restart or resume
    epochs: int = 0
    has_saved: bool = False  # whether the rank has finished trying to save the model after a deadlock
    saved: str = ""  # path of the model saved after a deadlock
    findings: list[Finding] = []  # warnings that weights are non-finite or differ between ranks


class ProcessReport(BaseModel):
    """The status file that each process periodically writes for the supervisor's hang detection."""

    state: RankState
    worker: int  # index of the worker (a group of processes that train one model replica) that this process is in
    group_size: int  # number of processes per worker
    thread: int  # OS thread ID of the background thread that writes this file
    stacks: str = ""  # stack traces of all threads, included only while the process makes no progress


class HostDiagnosis(BaseModel):
    """What each rank on one host is doing. Other hosts read it to detect hangs, and `gosgd status` displays it."""

    states: list[RankState] = []
    deadlock: list[str] = []  # lines of the deadlock message; empty unless the job is deadlocked

    def as_unresponsive(self) -> HostDiagnosis:
        """Return a copy with all ranks marked unresponsive, for a host that has stopped responding."""
        cleared_fields = {"activity": Activity.SILENT, "place": None, "loader": None, "wait": None}
        return HostDiagnosis(states=[state.model_copy(update=cleared_fields) for state in self.states])


class DiagnosisFiles:
    """Reads and writes the hang and crash reports that local processes share as files. Write errors are ignored."""

    def __init__(self, job: ShmDirectory) -> None:
        self._folder = job.top_level_directory().path

    def write_report(self, report: ProcessReport) -> None:
        self._write(f"report-{report.state.rank}.json", report.model_dump_json())

    def reports(self) -> list[ProcessReport]:
        texts = [_read_text_or_empty(path) for path in self._folder.glob("report-*.json")]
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
        error = _read_text_or_empty(path)
        path.unlink(missing_ok=True)
        return error

    def write_diagnosis(self, first_worker: int, diagnosis: HostDiagnosis) -> None:
        """Save the states of one launcher's ranks. Its lowest rank names the file, since launchers can share a host."""
        self._write(f"diagnosis-{first_worker}.json", diagnosis.model_dump_json())

    def diagnoses(self) -> dict[int, HostDiagnosis]:
        """Return the rank states that each launcher on this host saved recently, keyed by its lowest rank."""
        diagnoses = {}
        for path in self._folder.glob("diagnosis-*.json"):
            with contextlib.suppress(FileNotFoundError):
                if time.time() - path.stat().st_mtime < _STALE_AFTER_S:
                    diagnoses[int(path.stem.partition("-")[2])] = HostDiagnosis.model_validate_json(
                        path.read_text("utf-8")
                    )
        return diagnoses

    def _write(self, name: str, text: str) -> None:
        with contextlib.suppress(OSError):
            write_shm_text(self._folder / name, text)


def _read_text_or_empty(path: Path) -> str:
    try:
        return path.read_text("utf-8")
    except FileNotFoundError:
        return ""
