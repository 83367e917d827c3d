"""One process of a script: its place among the ranks, its models, and the training that is in progress.

The replaced functions of torch and of other libraries report to the `ScriptProcess`. Without one they do what they did.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import pickle
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from gosgd.configs.support.errors import UserError
from gosgd.gossip import build
from gosgd.gossip.job import Job
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.trainers.user_scripts.call_places import place_of
from gosgd.trainers.user_scripts.collectives.call import Call
from gosgd.trainers.user_scripts.collectives.messages import Message
from gosgd.trainers.user_scripts.collectives.operations import GroupState, Operation, ScriptWork, Situation
from gosgd.trainers.user_scripts.collectives.script_collectives import ScriptCollectives
from gosgd.trainers.user_scripts.config import Steps
from gosgd.trainers.user_scripts.division.divided_pass import DividedPass
from gosgd.trainers.user_scripts.local_steps.loader_pass import LoaderPass
from gosgd.trainers.user_scripts.local_steps.loops import Loop
from gosgd.trainers.user_scripts.local_steps.same_samples import SameSamplesCheck
from gosgd.trainers.user_scripts.local_steps.script_models import ScriptModels
from gosgd.trainers.user_scripts.local_steps.step_mode import StepMode
from gosgd.trainers.user_scripts.local_steps.syntax_trees import stack
from gosgd.trainers.user_scripts.local_steps.training import Phase, Progress
from gosgd.trainers.user_scripts.local_steps.with_attach import AttachedTraining
from gosgd.trainers.user_scripts.local_steps.with_ddp import Beginning, DDPTraining
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import Position
from gosgd.trainers.user_scripts.synchronous.training import BalancedTraining

TRAINING_DIRECTORIES = 100_000
"""First number for the job directories of trainings. Shards and tensors that are added later have lower ones."""
_SERVE_S = 0.02

_current: ScriptProcess | None = None


def current_process() -> ScriptProcess | None:
    """Return the process of the script that is running here, or None; also in a loader process."""
    return _current


def in_main_thread() -> ScriptProcess | None:
    """Return `current_process` in the thread that trains, and None in threads that load data or write files."""
    return _current if _current is not None and threading.get_ident() == _current.thread else None


def _forget_process() -> None:
    global _current
    _current = None


class Choices(NamedTuple):
    """How a script trains.

    Attributes:
        exchange: `method` and its options.
    """

    steps: Steps = "auto"
    exchange: Mapping[str, Any] = {}


class ScriptProcess:
    """Turns what a script does with torch into the events of its trainings.

    Args:
        job: that of the first training.

    Attributes:
        choices: for the next training.
        replaces_ddp: whether models in DDP train with gossip.
        balanced: follows the script instead, unless it trains with local steps.
        training: the newest one. It may be over.
        driver: the trainer that is running its loop.
        is_busy: whether gosgd itself uses the model, or the script is inside a forward or a backward pass.
        captured: receives the passes over loaders that a library begins, while it is not None.
    """

    def __init__(self, job: Job, ranks: Ranks, choices: Choices, replaces_ddp: bool) -> None:
        global _current
        self.job = job
        self.ranks = ranks
        self.choices = choices
        self.replaces_ddp = replaces_ddp
        self.training: DDPTraining | AttachedTraining | None = None
        self.balanced: BalancedTraining | None = None
        self.driver: Loop | None = None
        self.is_busy = False
        self.is_in_backward = False
        self.captured: list[LoaderPass] | None = None
        self.thread = threading.get_ident()
        self.same_samples = SameSamplesCheck(job.directory)
        self.collectives = ScriptCollectives(ranks)
        self.models = ScriptModels()
        self._last_pass: LoaderPass | None = None
        self._updating: list[Optimizer] = []
        self._has_closure = False
        self._own_checkpoint: Position | None = None
        self._is_building = False
        self._serve_at = 0.0
        ranks.while_waiting = self._while_waiting
        _current = self
        os.register_at_fork(after_in_child=_forget_process)

    def close(self) -> None:
        """Leave the other ranks, and let torch work as without gosgd."""
        self.models.unhook()
        self.collectives.close()
        self.ranks.close()
        _forget_process()

    @property
    def active(self) -> DDPTraining | AttachedTraining | None:
        """The training that is in progress."""
        return None if self.training is None or self.training.phase is Phase.OVER else self.training

    @property
    def ddp_training(self) -> DDPTraining | None:
        """The training that is in progress, unless the script has built its exchange."""
        training = self.training
        return training if isinstance(training, DDPTraining) and training.phase is not Phase.OVER else None

    @property
    def next_number(self) -> int:
        """The number of the next training."""
        return 1 if self.training is None else self.training.number + 1

    def _while_waiting(self) -> None:
        self.serve(is_waiting=True)
        if self.balanced is not None:
            self.balanced.while_waiting()

    @property
    def repeats(self) -> bool:
        """Whether the job, or the one that it resumes, has done all that the script does here."""
        return self.ranks.repeats or (self.balanced is not None and self.balanced.repeats_earlier_job)

    def serve(self, is_waiting: bool) -> None:
        """Answer the ranks that need results or the weights of this one."""
        if time.monotonic() >= self._serve_at:
            self._serve_at = time.monotonic() + _SERVE_S
            self.collectives.serve()
            if (training := self.active) is not None:
                training.meeting.serve(is_waiting)
                if is_waiting and not training.mode.by_speed:
                    training.meeting.answer_joiners()

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        was_busy, self.is_busy = self.is_busy, True
        try:
            yield
        finally:
            self.is_busy = was_busy

    # ---- what a launcher adds

    @property
    def is_continuation(self) -> bool:
        """Whether an earlier process of this run may have written the script's files."""
        return False

    def begin_to_follow(self) -> None:
        """Take note that the script begins to train in a way that gosgd has a part in."""

    def use_local_steps(self) -> None:
        """Let the models in DDP train with gossip, because the script asks for that."""

    def note_plain_operation(self) -> None:
        """Take note that an operation has gone to a group that survives no death."""

    def job_of_next_training(self) -> Job:
        """Return the job for the exchange of the next training. It removes its directory at its end."""
        job, index = self.job, TRAINING_DIRECTORIES + self.next_number
        hosts = job.hosts and dataclasses.replace(job.hosts, prefix=f"{job.hosts.prefix}/{index}")
        return dataclasses.replace(job, directory=job.directory.of_shard(index), hosts=hosts)

    def resumed_progress(self) -> Progress | None:
        """Return where an earlier job has left the next training, if this one continues it."""
        return None

    def note(self, **figures: Any) -> None:
        """Add figures to the next line of this worker's metrics."""

    def note_plan(self, steps: int = 0, samples_per_step: int = 0) -> None:
        """Tell the launcher the steps of the job and the samples in a local step, as far as they are known."""

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        """Record an evaluation of the consensus model."""

    # ---- trainings

    def drive(self, driver: Loop | None) -> None:
        """Let a trainer count the steps of the present epoch, or with None the script's own loop again."""
        self.driver = driver
        if (training := self.ddp_training) is not None:
            training.follow(driver)

    def begin_training(self, used: Sequence[nn.Module], steps: int = 0) -> DDPTraining:
        """Return the training of some modules. If one of them has none, end the present one and begin another.

        Args:
            steps: that the weights contain, if a trainer has resumed.
        """
        if (training := self.ddp_training) is not None and all(module in self.models.in_training for module in used):
            return training
        if isinstance(self.active, AttachedTraining):
            raise UserError("the script trains a model in DDP inside the block of gosgd.attach; use only one of them")
        self._end_exchange()
        modules = self.models.begin_training(used)
        with self._busy():
            beginning = Beginning(self.resumed_progress(), self._own_checkpoint if self.ranks.own.generation else None)
            number, exchange = self.next_number, self._build_exchange(modules)
            mode = StepMode(self.ranks, number, self.choices.steps)
            training = DDPTraining(self.ranks, number, nn.ModuleList(modules), exchange, mode, beginning)
            self.training = training
            training.follow(self.driver)
            training.begin(steps)
        self._own_checkpoint = None
        return training

    def _build_exchange(self, modules: list[nn.Module]) -> Exchange | ReplicatedExchange:
        options = dict(self.choices.exchange)
        method = options.pop("method", "gosgd")
        if method == "gosgd":
            options.setdefault("rho", "auto")
        self.models.keep_addresses()
        self._is_building = True
        try:
            with self.models.unfrozen():
                job, group = self.job_of_next_training(), self.ranks.group.process_group
                exchange: Exchange | ReplicatedExchange = build(
                    method, modules, job=job, process_group=group, **options
                )
        finally:
            self._is_building = False
        return exchange

    def end_training(self) -> None:
        """End the present training of models in DDP, if there is one."""
        self._end_exchange()
        self.models.end_training()

    def _end_exchange(self) -> None:
        if (training := self.ddp_training) is not None:
            self.models.unhook()
            with self._busy():
                training.end()

    def meet(self, step: int | None, steps_left: int) -> None:
        """Give the model the consensus at an event of a trainer, or with None at the end of its epoch."""
        training = self.ddp_training
        assert training is not None
        with self._busy():
            if step is None:
                training.end_epoch(steps_left)
            else:
                training.meet(step, steps_left)

    # ---- forward and backward passes

    def before_forward(self, module: nn.Module, inputs: Any, frame: FrameType) -> None:
        """Take note of a forward pass through a module in DDP."""
        if not torch.is_grad_enabled():
            self.before_use(module, frame, evaluates=True)
            return
        self.models.note_forward(module)
        if self.training is None and module.training and not self.ranks.own.generation and not self.ranks.is_guest:
            self.same_samples.compare(inputs)
        if (training := self.ddp_training) is not None:
            training.before_forward(frame)

    def after_backward(self, frame: FrameType) -> None:
        """Count an iteration, if the backward pass has gone through DDP."""
        used = self.models.take_used()
        if not used:
            return
        training = self.begin_training(used, 0 if self.driver is None else self.driver.shown)
        with self._busy():
            training.after_backward(frame, self._last_pass)
            if not training.mode.by_speed:
                self.serve(is_waiting=False)
        if self.driver is None:
            self.models.hook(_before_forward_of_module)

    def before_use(self, module: nn.Module | None, frame: FrameType, evaluates: bool = False) -> None:
        """Take note that the script evaluates, saves or loads a module, or with None any object."""
        if self.balanced is not None:
            self.balanced.before_use(module, frame)
        training = self.ddp_training
        if training is not None and not self.is_busy and (module is None or module in self.models.in_training):
            with self._busy():
                training.before_use(frame, evaluates)
            self._unhook_between_epochs()

    def _unhook_between_epochs(self) -> None:
        """Leave no hook in a model that the script may now save, copy or export."""
        if (training := self.active) is not None and training.meeting.in_model:
            self.models.unhook()

    # ---- updates

    def before_update(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Take note of the beginning of `optimizer.step()`."""
        self._updating.append(optimizer)
        if len(self._updating) == 1:  # it may call the step of its base class, or of another optimizer
            self._has_closure = has_closure
            if (training := self.active) is not None and training.trains_with(optimizer):
                training.before_update(optimizer)

    def after_update(self, optimizer: Optimizer, frame: FrameType) -> None:
        """Take note of the end of `optimizer.step()`."""
        if optimizer in self._updating:  # a step that has raised an error has left its entry
            del self._updating[len(self._updating) - self._updating[::-1].index(optimizer) - 1 :]
        training = self.ddp_training
        if not self._updating and training is not None and training.trains_with(optimizer):
            with self._busy():
                training.after_update(optimizer, frame)
            self._unhook_between_epochs()

    # ---- loaders

    def new_pass(self, sampler: Any, samples: int | None, dataset: Any, frame: FrameType) -> LoaderPass:
        """Return the iterator over the batch sampler of a loader."""
        if self.balanced is None or self.balanced.is_plain:
            return LoaderPass(sampler, samples)
        return self.balanced.new_pass(sampler, samples, dataset, frame)

    def hand_over(self, loader_pass: LoaderPass, frame: FrameType) -> None:
        """Take note that a loop gets a batch."""
        if self.balanced is not None:
            if isinstance(loader_pass, DividedPass):
                self.balanced.division.batches.hand_over(loader_pass)
            return
        if not loader_pass.handed_over and self.driver is None:
            loader_pass.callers = [(one, one.f_lineno) for one in stack(frame)]
        loader_pass.handed_over += 1
        self._last_pass = loader_pass
        self._updating.clear()
        if (training := self.active) is not None:
            training.hand_over(loader_pass)

    def finish_pass(self, loader_pass: LoaderPass) -> None:
        """Take note that a loop has got all batches."""
        if self.balanced is not None:
            self.balanced.finish_pass(loader_pass)
        if self.driver is None:
            loader_pass.abandon()
        if (training := self.active) is not None:
            with self._busy():
                training.finish_pass(loader_pass)
            self._unhook_between_epochs()

    def read_through(self, batches: Iterator[Any], is_own: bool) -> Iterator[Any]:
        """Yield the batches of a library that reads ahead, and take note of when the loop gets them.

        Args:
            is_own: whether each batch is one of a `DataLoader` of this rank.
        """
        captured: list[LoaderPass] = []
        self.captured = captured
        try:
            first = list(itertools.islice(batches, 1))
        finally:
            self.captured = None
        loader_pass = captured[0] if is_own and len(captured) == 1 else LoaderPass((), None)
        loader_pass.is_wrapped = True
        try:
            for batch in itertools.chain((first.pop() for _ in range(len(first))), batches):
                self.hand_over(loader_pass, sys._getframe())
                yield batch
            self.finish_pass(loader_pass)
        finally:
            loader_pass.abandon()

    @property
    def is_at_last_batch(self) -> bool:
        """Whether a trainer has got its last batch of this epoch."""
        training = self.active
        return training is not None and training.current is not None and training.current.is_complete

    # ---- checkpoints of the script

    def writing(self, path: Path, last_file: str = "") -> contextlib.AbstractContextManager[None]:
        """Return a context in which the script writes a checkpoint; see files/unfinished_files.py."""
        return contextlib.nullcontext()

    def after_save(self, file: os.stat_result) -> None:
        """Remember the position at which `torch.save` has written a file."""
        is_training = self.active is not None or (self.balanced is not None and self.balanced.follows)
        if is_training and not self.repeats:
            self.ranks.board.put(_file_record(file), pickle.dumps(self.ranks.own.position))

    def after_load(self, file: os.stat_result) -> None:
        """Take note that `torch.load` has read a file."""
        if self.active is None and (record := self.ranks.board.get(_file_record(file))):
            position: Position = pickle.loads(record)
            self._own_checkpoint = position if position.training == self.next_number else None
            if self.balanced is not None and not self.balanced.follows:
                self.balanced.own_checkpoint = position

    # ---- collective operations

    def begin_operation(self, group: GroupState, call: Call, frame: FrameType) -> dist.Work:
        """Begin an operation of torch.distributed.

        Raises:
            UserError: the operation is not possible with gossip.
        """
        if group.plain is not None:
            self.note_plain_operation()
            return call.on(group.plain)
        if self.balanced is not None and (work := self.balanced.operation_of_ddp(group, call)) is not None:
            return work
        if len(group.members) == 1:
            call.deliver(call.alone(1))
            return ScriptWork(call)
        situation = self._situation_of(call, frame)
        if situation is None:  # the other ranks are at other steps
            is_reduction = call.reduction is not None
            size = len(group.members)
            call.deliver(
                self.collectives.reduce_latest(group, call, place_of(frame)) if is_reduction else call.alone(size)
            )
            return ScriptWork(call)
        return (Message if call.name in ("send", "recv") else Operation)(group, call, situation)

    def _situation_of(self, call: Call, frame: FrameType) -> Situation | None:
        if self.balanced is not None:
            return self.balanced.situation_of(call, frame)
        training = self.active
        if training is None:
            return Situation()
        if self._updating and not self._has_closure and training.trains_with(self._updating[0]):
            raise UserError(
                f"the optimizer {type(self._updating[0]).__name__} calls torch.distributed.{call.name} in its step, so"
                " it needs the same gradients on all ranks; use an optimizer that works in a single process"
            )
        was_busy, self.is_busy = self.is_busy, True
        try:
            situation = training.situation_of(call, frame)
        finally:
            self.is_busy = was_busy
        self._unhook_between_epochs()
        return situation


def _file_record(file: os.stat_result) -> str:
    return f"saved-{file.st_ino}-{file.st_size}-{file.st_mtime_ns}"  # it stays the same if the file is renamed


def _before_forward_of_module(module: nn.Module, inputs: Any) -> None:
    """Notice an evaluation that does not go through DDP. A copy of the module has this hook too, without effect."""
    if not torch.compiler.is_compiling() and not torch.is_grad_enabled() and (process := in_main_thread()):
        process.before_use(module, sys._getframe(), evaluates=True)
