"""Base class of the `GossipCallback`s, which enable and configure gossip from a script, even without `gosgd run`."""

import contextlib
import os
from collections.abc import Callable, Sequence
from typing import Any, Literal

from packaging.specifiers import SpecifierSet
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from gosgd.extras.run.local_steps.strategy import current_local_steps
from gosgd.extras.run.local_steps.trainer_steps import uncompiled
from gosgd.extras.run.local_steps.trainings import Choices, Trainings
from gosgd.extras.run.process import current_process
from gosgd.extras.run.without_launcher import gossip_in_place_of_ddp
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.replicated_exchange import ReplicatedExchange
from gosgd.utils.checks import check_names
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import installed_version


def require(package: str, versions: str) -> None:
    """Raise a `UserError` unless `package` is installed in a version that matches `versions`."""
    found = installed_version(package)
    if not found or not SpecifierSet(versions).contains(found, prereleases=True):
        got = f"{package} {found}" if found else f"no {package}"
        raise UserError(f"got {got}, expected {versions}: pip install '{package}{versions}'") from None


def job_size() -> int:
    """Return the job's initial world size."""
    return int(os.environ.get("WORLD_SIZE", "1"))


class IndependentTraining:
    """Makes a trainer take local steps and gossip as under `gosgd run`, with options set in the script.

    Args:
        stop: with `total`, fast workers take more steps if that is known to be safe. With `each`, all workers take the
            same number of steps. The default is `total` under `gosgd run`, and otherwise `each`.
        allow: the names of checks that should not stop this job, as in `run.allow`.
        options: the options of the method `gosgd`, such as `rho`.

    Attributes:
        exchange: the exchange of the current or most recent training run, or None before the first run.
    """

    exchange: Exchange | ReplicatedExchange | None = None
    _trainings: Trainings | None = None

    def __init__(
        self, *, stop: Literal["total", "each"] | None = None, allow: Sequence[str] = (), **options: Any
    ) -> None:
        self._allowed = check_names(allow)
        GoSGDConfig.of(**options)
        if stop not in (None, "total", "each"):
            raise UserError(f"got stop={stop!r}, expected 'total' or 'each'")
        self.options = options
        self.stop = stop or ("each" if current_process() is None else "total")
        self._changes = contextlib.ExitStack()

    def _prepare(self) -> Trainings:
        """Enable gossip for all models that are wrapped in DDP from now on."""
        self.abandon()
        if (process := current_process()) is not None:
            process.use_local_steps()
        strategy = current_local_steps()
        if strategy is None or not strategy.replaces_ddp:
            strategy = self._changes.enter_context(gossip_in_place_of_ddp())
        self._trainings = trainings = strategy.trainings
        trainings.process.job.checks.allow(self._allowed)
        trainings.process.job.check_addresses()  # DDP broadcasts the weights before the exchange is built
        self._changes.callback(setattr, trainings, "choices", trainings.choices)
        self._choose(trainings)
        return trainings

    def _choose(self, trainings: Trainings) -> None:
        steps, exchange = trainings.choices
        if self.options or not exchange:
            exchange = {"rho": GoSGDConfig().rho, **self.options}
        trainings.choices = Choices("equal" if self.stop == "each" and steps == "auto" else steps, exchange)

    def _begin(self, model: nn.Module, steps: int) -> None:
        """Build the exchange before the first step, so that other callbacks can use it."""
        trainings = self._trainings
        assert trainings is not None
        self._choose(trainings)
        model = uncompiled(model)
        if isinstance(model, DistributedDataParallel):
            model = model.module
        else:
            trainings.models.train_without_ddp(model)
        self.exchange = trainings.begin([model], steps).exchange

    def join(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        steps: int,
        is_divided: Callable[[Any], bool] = lambda dataset: False,
    ) -> int:
        """Join the gossip job from a custom training loop, and return this worker's rank.

        Args:
            model: the model, already on its device. Its optimizers are detected when they step.
            steps: number of steps for which the weights were already trained, when resuming.
        """
        trainings = self._prepare()
        self._begin(model, steps)
        return trainings.ranks.rank

    def abandon(self) -> None:
        """Leave the gossip job immediately, for example after an exception. Does nothing after `leave`."""
        self._changes.close()
        self._trainings = None

    def wait_for_consensus(self) -> bool:
        """Keep exchanging until all workers have finished, and return whether this worker should save the model."""
        assert self.exchange is not None
        if self._trainings is not None:
            self._trainings.end()
        return self.exchange.holds_consensus

    def leave(self, own: bool = False) -> bool:
        """Wait until all workers have finished, load the averaged weights on each, and leave the gossip job.

        Returns:
            Always True, meaning that the workers can still communicate through their process group.
        """
        self.wait_for_consensus()
        self.abandon()
        return True
