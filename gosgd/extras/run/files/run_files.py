"""The files through which a worker of `gosgd run` and its launcher inform each other, for both strategies."""

from __future__ import annotations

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
    """The file `checkpoints/consensus.safetensors` of a run directory, and whether the script has a newer one.

    Attributes:
        run_began_at: the time of the run's first job, once the file has been read.
    """

    def __init__(self, directory: RunDirectory) -> None:
        self.path = directory.checkpoints / "consensus.safetensors"
        self.run_began_at = time.time()
        self._newest_loaded_at = 0.0

    def note_file_of_script(self, file: os.stat_result) -> None:
        """Remember the time of a file that the script has loaded, which may be a checkpoint of its own."""
        self._newest_loaded_at = max(self._newest_loaded_at, file.st_mtime)

    @property
    def has_loaded_file_of_run(self) -> bool:
        """Whether the script has loaded a file that is newer than the run, and so resumes by itself."""
        return self._newest_loaded_at >= self.run_began_at


class RunFiles:
    """The files of one worker."""

    def __init__(self, run: ScriptRun, directory: RunDirectory, job: Job, marks: JobMarks, board: Board) -> None:
        self.run = run
        self.directory = directory
        self.marks = marks
        self.deviations = Deviations(board)
        self.records = ScriptRecords(run, directory, job.rank, self.deviations)
        self.checkpoint = CheckpointFile(directory)
