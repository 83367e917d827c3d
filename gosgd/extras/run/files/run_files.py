"""Groups the output files of a `gosgd run` worker, for both synchronous training and local steps."""

import os
import time

from gosgd.extras.run.config import ScriptRun
from gosgd.extras.run.deviations import Deviations
from gosgd.extras.run.files.job_marks import JobMarks
from gosgd.extras.run.files.metrics_and_summary import ScriptRecords
from gosgd.extras.run.ranks.board import Board
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.run_files.run_directory import RunDirectory


class CheckpointFile:
    """Locates the run's `consensus.safetensors`, and detects whether the script resumes from its own checkpoint.

    Attributes:
        run_began_at: when the run's first job started. Until the checkpoint is read, it is this job's start time.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self.path = directory.checkpoints / "consensus.safetensors"
        self.run_began_at = time.time()
        self._newest_loaded_at = 0.0

    def note_file_of_script(self, file: os.stat_result) -> None:
        """Record the modification time of a file that the script has loaded, which may be its own checkpoint."""
        self._newest_loaded_at = max(self._newest_loaded_at, file.st_mtime)

    @property
    def has_loaded_file_of_run(self) -> bool:
        """Whether the script has loaded a file written since the run began, which means that it resumes by itself."""
        return self._newest_loaded_at >= self.run_began_at


class RunFiles:
    def __init__(self, run: ScriptRun, directory: RunDirectory, job: Job, marks: JobMarks, board: Board) -> None:
        self.run = run
        self.directory = directory
        self.marks = marks
        self.deviations = Deviations(board)
        self.records = ScriptRecords(run, directory, job.rank, self.deviations)
        self.checkpoint = CheckpointFile(directory)
