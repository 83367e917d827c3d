"""Runs the training loop of a job in one process: a user's `loop`, or the built-in trainer's."""

import contextlib
import logging
import re
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from gosgd.configs.user_code_location import calling_line, format_user_error, is_user_error, raised_in_user_code
from gosgd.configs.user_components import import_object
from gosgd.gossip.runtime.job import Job
from gosgd.trainers import trainer
from gosgd.trainers.config import LoopConfig, RunConfig
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.loop.attached import AttachedLoop, LoopStopped
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.loop.worker import Worker
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.torch_settings.rng_state import seed_all
from gosgd.trainers.worker_components import build_components
from gosgd.utils.errors import ConfigError, UserError

_log = logging.getLogger("gosgd")
_PROCESS_GROUP_ERRORS = re.compile("[Dd]efault process group|env:// rendezvous")


class AfterTrainingError(Exception):
    """The code after a loop has raised an error, which is the cause of this one. A restart would not help."""


class Runner:
    """Calls the loop's function with a `Worker`. Every process of a worker has a runner.

    Args:
        resume: whether to resume from the newest checkpoint.
        abort: ends the process from another thread.

    Raises:
        UserError: the data, the model or another component of the built-in trainer cannot be built.
    """

    def __init__(
        self,
        run: RunConfig,
        directory: RunDirectory,
        job: Job,
        resume: bool = False,
        abort: Callable[[Any], None] = sys.exit,
    ) -> None:
        context = LoopContext(run, directory, job, choose_device(run, job), resume, abort)
        self._function: Callable[[Worker], None]
        if run.loop is None:
            context, self.components = build_components(context)
            self._function = partial(trainer.train, run=run, components=self.components)
        else:
            self._function = partial(self._call_user_function, run.loop)
        self._context, self.worker = context, Worker(context)

    @property
    def loop(self) -> AttachedLoop | None:
        return self.worker._loop

    @property
    def steps(self) -> int:
        return 0 if self.loop is None or self.loop.exchange is None else self.loop.exchange.steps

    @property
    def final_checkpoint_failed(self) -> bool:
        return self.loop is not None and self.loop.services is not None and self.loop.services.final_checkpoint_failed

    def work(self) -> bool:
        """Train until the last step or a stop signal, and return whether the training is complete."""
        with contextlib.suppress(LoopStopped), self._context.cleanup:
            self._function(self.worker)
            if self.loop is None or not self.loop.has_started:
                raise UserError(
                    "the loop's function has returned without training, expected `model = worker.attach(model,"
                    " optimizer)` and `for step in worker.steps():`"
                )
            if not self.loop.has_ended:
                raise UserError(
                    f"worker {self.worker.rank} has left its loop after {self.steps} steps, expected worker.steps() to"
                    " end it; remove the `break` or `return`, and set train.steps, or train.monitor for early stopping"
                )
        return self.loop is not None and self.loop.services is not None and self.loop.services.is_complete

    def describe_mistake(self, error: Exception) -> str | None:
        """Return the message for an error that a restart would not cure, or None for any other error."""
        if self._context.run.loop is not None:
            return f"{error}{calling_line(error)}" if isinstance(error, UserError) else None
        exchange = None if self.loop is None else self.loop.exchange
        has_stepped = exchange is not None and exchange.counter.process_steps > 0
        is_mistake = is_user_error(error) and (isinstance(error, ConfigError) or not has_stepped)
        return format_user_error(error) if is_mistake else None

    def _call_user_function(self, loop: LoopConfig, worker: Worker) -> None:
        _release_root_logger()
        try:
            call_loop(loop, worker)
        except SystemExit as end:
            if not raised_in_user_code(end):  # a stop signal
                raise
            if end.code:
                raise UserError(
                    f"got sys.exit({end.code!r}) from the loop's function{calling_line(end)}, expected it to return; if"
                    " it parses the command line, remove parse_args(), and make its options arguments of the function"
                ) from end
        except Exception as error:
            if self.loop is not None and self.loop.has_ended:
                raise AfterTrainingError("the training is complete, but the code after the loop has failed") from error
            if isinstance(error, ValueError) and _PROCESS_GROUP_ERRORS.search(str(error)):
                raise UserError(
                    f"got a call of torch.distributed{calling_line(error)}, expected none: gosgd creates a process"
                    " group in worker.attach, and only for several synchronous workers; remove init_process_group and"
                    " collectives, and use worker.global_rank, worker.world_size, worker.batches and worker.log"
                ) from error
            raise


def call_loop(loop: LoopConfig, worker: Worker) -> None:
    seed_all(0)  # the import may draw random numbers
    function = import_object(loop.path)
    seed_all(worker.seed)
    function(worker, **loop.options())


def _release_root_logger() -> None:
    """Move this process's handler to gosgd's logger, because a script's `logging.basicConfig` would do nothing."""
    root = logging.getLogger()
    for handler in root.handlers[:1]:
        root.removeHandler(handler)
        _log.addHandler(handler)
        _log.setLevel(root.level)
        _log.propagate = False
        root.setLevel(logging.WARNING)
        logging.lastResort = handler  # so that the launcher still shows the warnings of libraries
