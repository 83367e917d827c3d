"""The checkpoint of a script with local steps, which holds the averaged weights and the global step.

It has no optimizer state, so that it works for any script. Like a restarted worker, a resumed job therefore starts with
a fresh optimizer.
"""

from typing import NamedTuple

from torch import Tensor

from gosgd.extras.run.config import Steps
from gosgd.extras.run.files.run_files import CheckpointFile
from gosgd.extras.run.local_steps.training import Progress
from gosgd.extras.run.ranks.status import Position
from gosgd.gossip.methods import AsyncDiLoCo, Exchange
from gosgd.trainers.checkpoints import file_format
from gosgd.trainers.run_files.run_directory import RunDirectory, package_versions
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError


class SavedConsensus(NamedTuple):
    job_step: int
    workers: int
    vector: Tensor
    further: dict[str, Tensor]

    def load_into(self, exchange: Exchange) -> None:
        exchange.flat.load(self.vector)
        exchange.added.load_by_name(self.further)


class ConsensusCheckpoint:
    """Writes and reads the checkpoint of a run. The file is replaced atomically.

    Attributes:
        is_to_load: whether the next exchange should start from the checkpoint's weights.
    """

    def __init__(self, directory: RunDirectory, file: CheckpointFile) -> None:
        self._directory = directory
        self._file = file
        self.path = file.path
        self.is_to_load = True

    def write(self, exchange: Exchange, training: int, progress: Progress | None) -> None:
        """Save the current weights for the script's training run number `training`. Raise `OSError` on failure."""
        exchange.flat.check()
        about = file_format.CheckpointMetadata(
            step=exchange.steps,
            worker=exchange.me.rank,
            workers=exchange.job.workers,
            incarnation=exchange.me.generation,
            job=max(0, self._directory.job_number()),
            method=exchange.traits.method,
            optimizer="",
            fingerprint=exchange.flat.fingerprint,
            dimension=exchange.flat.dimension,
            packages=package_versions(),
            job_step=exchange.counter.job_step,
        )
        state = {
            "vector": exchange.flat.vector,
            "further": exchange.added.values_by_name(),
            "training": training,
            "progress": None if progress is None else [*progress.position, progress.batches, progress.accumulation],
            "began_at": self._file.run_began_at,
            "decisions": exchange.options.decisions() if isinstance(exchange, AsyncDiLoCo) else {},
        }
        file_format.to_tensor_file(about, state).write(self.path)

    def is_of(self, training: int, this_job: bool = False) -> bool:
        """Return whether this training run has a checkpoint. With `this_job`, the current job must have saved it."""
        if not self.path.exists():
            return False
        about, state = file_format.read(self.path)
        return state.get("training", 1) == training and (not this_job or about.job == self._directory.job_number())

    def progress(self, training: int, steps: Steps, checks: Checks) -> Progress | None:
        """Return the point where an earlier job stopped, or None if the script resumes from its own checkpoint.

        The result is also None if the training run has no checkpoint, or does not use load balancing.
        """
        if not self.is_of(training):
            return None
        _, state = file_format.read(self.path)  # checkpoints of gosgd 0.2.0 lack "progress" and "began_at"
        numbers, self._file.run_began_at = state.get("progress"), state.get("began_at") or self._file.run_began_at
        if self._file.has_loaded_file_of_run:
            return None
        if numbers is None or steps == "equal":
            checks.fail(
                "inexact_recovery",
                "training would restart from step 0, because without load balancing a job can resume only from the"
                " script's own checkpoint; let the script load one, or start a new run without --resume",
            )
            return None
        return Progress(Position(*numbers[:3]), *numbers[3:])

    def keep_decisions(self, exchange: Exchange) -> None:
        """Restore the options that the method has chosen automatically in the job that wrote the checkpoint."""
        about, state = file_format.read(self.path)
        if about.method == exchange.traits.method and isinstance(exchange, AsyncDiLoCo):
            exchange.options = exchange.options.resumed(state.get("decisions", {}))

    def read(self, exchange: Exchange) -> SavedConsensus:
        """Read the checkpoint. Raise a `UserError` if the file is damaged or belongs to another model."""
        about, state = file_format.read(self.path)
        if not exchange.flat.has_fingerprint(about.fingerprint):
            raise UserError(
                f"got a model with {exchange.flat.dimension:,} trained weights, expected the model saved in"
                f" {self.path}, which has {about.dimension:,} (the parameters do not match); start a new run without"
                " --resume"
            )
        return SavedConsensus(about.job_step, about.workers, state["vector"], state["further"])
