"""Manages the sequence of training runs in a script with local steps, and builds an exchange for each run."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import nn

from gosgd.extras.run.config import Steps
from gosgd.extras.run.local_steps.loops import Loop
from gosgd.extras.run.local_steps.same_samples import SameSamplesCheck
from gosgd.extras.run.local_steps.save_at_stop import SaveAtStop
from gosgd.extras.run.local_steps.script_models import ScriptModels
from gosgd.extras.run.local_steps.step_mode import StepMode
from gosgd.extras.run.local_steps.training import EpochPhase, Progress
from gosgd.extras.run.local_steps.with_attach import AttachedTraining
from gosgd.extras.run.local_steps.with_ddp import Beginning, DDPTraining
from gosgd.extras.run.process import ScriptProcess
from gosgd.gossip import build
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.gossip.runtime.job import Job
from gosgd.utils.errors import UserError

TRAINING_DIRECTORIES = 100_000
"""First index for the job directories of training runs. Lower indices are for shards and for tensors added later."""


class Choices(NamedTuple):
    """The user's options for local steps. `exchange` holds the key `method` and that method's options."""

    steps: Steps = "auto"
    exchange: Mapping[str, Any] = {}


class Trainings:
    """Starts and ends the training runs of one process.

    Attributes:
        choices: the user's options for the next training run.
        newest: the most recently started training run, which may be over.
        driver: the `TrainerSteps` of the Lightning or transformers Trainer that is running an epoch, if any.
        save_at_stop: agrees on the step of the trainer's last checkpoint. None until a graceful shutdown begins.
        is_busy: whether gosgd itself is using the model, or the script is inside a forward or backward pass.
    """

    def __init__(self, process: ScriptProcess, choices: Choices) -> None:
        self.process = process
        self.ranks = process.ranks
        self.choices = choices
        self.newest: DDPTraining | AttachedTraining | None = None
        self.driver: Loop | None = None
        self.save_at_stop: SaveAtStop | None = None
        self.is_busy = False
        self.same_samples = SameSamplesCheck(process.job.directory)
        self.models = ScriptModels()
        self._is_building = False

    @property
    def active(self) -> DDPTraining | AttachedTraining | None:
        return None if self.newest is None or self.newest.phase is EpochPhase.OVER else self.newest

    @property
    def with_ddp(self) -> DDPTraining | None:
        """The training run in progress if it trains DDP models. None if the script built its own exchange."""
        training = self.active
        return training if isinstance(training, DDPTraining) else None

    @property
    def next_number(self) -> int:
        return 1 if self.newest is None else self.newest.number + 1

    @property
    def is_at_last_batch(self) -> bool:
        """Whether the trainer has received its last batch of this epoch."""
        training = self.active
        return training is not None and training.current is not None and training.current.is_complete

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Set `is_busy` for the block, so that model accesses are not mistaken for an evaluation or a checkpoint."""
        was_busy, self.is_busy = self.is_busy, True
        try:
            yield
        finally:
            self.is_busy = was_busy

    def job_of_next(self) -> Job:
        """Return the `Job` for the next training run. Each run gets its own directory, which is removed at its end."""
        job, index = self.process.job, TRAINING_DIRECTORIES + self.next_number
        hosts = job.hosts and dataclasses.replace(job.hosts, prefix=f"{job.hosts.prefix}/{index}")
        return dataclasses.replace(job, directory=job.directory.shard_directory(index), hosts=hosts)

    def resumed_progress(self) -> Progress | None:
        """Return the point at which an earlier job left the next training run. Only `gosgd run` can resume one."""
        return None

    def drive(self, driver: Loop | None) -> None:
        """Take step counts from the trainer `driver`, or from the custom training loop if it is None."""
        self.driver = driver
        if (training := self.with_ddp) is not None:
            training.follow(driver)

    def begin(self, used: Sequence[nn.Module], steps: int = 0) -> DDPTraining:
        """Return the current training run if it includes all modules in `used`. Otherwise end it and start a new one.

        Args:
            steps: number of steps for which the weights were already trained, if a trainer has resumed.
        """
        if (training := self.with_ddp) is not None and all(module in self.models.in_training for module in used):
            return training
        if isinstance(self.active, AttachedTraining):
            raise UserError(
                "the script trains a model in DDP inside a `with gosgd.attach(...)` block; use either DDP or"
                " gosgd.attach, not both"
            )
        self._end_exchange()
        modules, number, loaded = self.models.begin_training(used), self.next_number, self.process.own_checkpoint
        is_restarted_from_it = loaded is not None and loaded.training == number and self.ranks.own.generation
        with self.busy():
            beginning = Beginning(self.resumed_progress(), loaded if is_restarted_from_it else None)
            exchange = self._build_exchange(modules)
            mode = StepMode(self.ranks, number, self.choices.steps)
            self.newest = training = DDPTraining(self.ranks, number, nn.ModuleList(modules), exchange, mode, beginning)
            training.follow(self.driver)
            training.begin(steps)
        self.process.own_checkpoint = None
        return training

    def _build_exchange(self, modules: list[nn.Module]) -> Exchange | ReplicatedExchange:
        options = dict(self.choices.exchange)
        method = options.pop("method", "gosgd")
        if method == "gosgd":
            options.setdefault("rho", "auto")
        self.models.keep_addresses(self.process.has_captured_graph)
        self._is_building = True
        try:
            with self.models.unfrozen():
                job, group = self.job_of_next(), self.ranks.group.process_group
                exchange: Exchange | ReplicatedExchange = build(
                    method, modules, job=job, process_group=group, **options
                )
        finally:
            self._is_building = False
        return exchange

    def meet(self, step: int | None, steps_left: int) -> None:
        """Load the averaged weights at a trainer's evaluation or checkpoint `step`, or end the epoch if it is None."""
        training = self.with_ddp
        assert training is not None
        with self.busy():
            if step is None:
                training.end_epoch(steps_left)
            else:
                training.meet(step, steps_left)

    def end(self) -> None:
        self._end_exchange()
        self.models.end_training()

    def _end_exchange(self) -> None:
        if (training := self.with_ddp) is not None:
            self.models.unhook()
            with self.busy():
                training.end()
