"""Checkpoint of a script's job: the consensus weights and the step of the job.

It has no optimizer state, so that it suits every script. A job continues from it as a restarted worker does.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from gosgd.configs.support.errors import UserError
from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints import file_format
from gosgd.trainers.run.run_directory import RunDirectory, packages


class Saved(NamedTuple):
    """Content of a checkpoint."""

    job_step: int
    workers: int
    vector: Tensor
    further: dict[str, Tensor]

    def load_into(self, exchange: Exchange) -> None:
        """Give the weights to the model of an exchange."""
        exchange.flat.load(self.vector)
        exchange.further_groups.load_by_name(self.further)


class ConsensusCheckpoint:
    """The file `checkpoints/consensus.safetensors` of a run directory, which is replaced atomically."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self.path = directory.checkpoints / "consensus.safetensors"

    def write(self, exchange: Exchange) -> None:
        """Save the weights that the model has now.

        Raises:
            OSError: the file cannot be written.
        """
        exchange.flat.check()
        about = file_format.About(
            step=exchange.steps,
            worker=exchange.me.rank,
            workers=exchange.job.workers,
            incarnation=exchange.me.generation,
            job=max(0, self._directory.job_number()),
            method="gosgd",
            optimizer="",
            fingerprint=exchange.flat.fingerprint,
            dimension=exchange.flat.dimension,
            packages=packages(),
            job_step=exchange.job_step,
        )
        state = {"vector": exchange.flat.vector, "further": exchange.further_groups.values_by_name()}
        file_format.to_file(about, state).write(self.path)

    def read(self, exchange: Exchange) -> Saved:
        """Return the content.

        Raises:
            UserError: the file is damaged, or belongs to another model.
        """
        about, state = file_format.read(self.path)
        if about.fingerprint != exchange.flat.fingerprint:
            raise UserError(
                f"got a model with {exchange.flat.dimension:,} trained weights, expected the one in {self.path}, which"
                f" has {about.dimension:,} in other tensors; start a new run without --resume"
            )
        return Saved(about.job_step, about.workers, state["vector"], state["further"])
