"""The optimizers and learning rate schedulers of a user's loop."""

import copy
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils._pytree import tree_leaves

from gosgd.gossip.weights.optimizer_state import keep_addresses
from gosgd.trainers.loop.own_schedulers import OwnSchedulers, find_schedulers, with_inner_schedulers
from gosgd.trainers.optim.optimizers import param_group_options, restore
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_remembered


def trained_ids(optimizer: Optimizer) -> set[int]:
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def untrained_modules(model: nn.Module, optimizers: Sequence[Optimizer], prefix: str = "") -> dict[str, nn.Module]:
    """Return, by name, the attached modules of which no optimizer trains any part, such as an EMA."""
    if type(model) in (nn.ModuleDict, nn.ModuleList):
        parts = (untrained_modules(child, optimizers, f"{prefix}{name}.") for name, child in model.named_children())
        return {name: module for part in parts for name, module in part.items()}
    is_trained = any(trained_ids(optimizer).intersection(map(id, model.parameters())) for optimizer in optimizers)
    return {} if is_trained or not prefix else {prefix.removesuffix("."): model}


def _with_inner(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yield a wrapper such as SAM after its base optimizer, which takes the steps and has its own state."""
    if not isinstance(optimizer, Optimizer):
        raise UserError(f"worker.attach: got the optimizer {type(optimizer).__name__}, expected a torch Optimizer")
    for value in vars(optimizer).values():
        if isinstance(value, Optimizer):
            yield from _with_inner(value)
    yield optimizer


def _addresses(tree: Any) -> set[int]:
    return {leaf.data_ptr() for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)}


class LoopOptimizers:
    """Advances the schedulers, saves and restores both, and notices optimizers that were not attached.

    Args:
        modules: everything that is exchanged.
        local_objects: regularizers and the values of `state`, whose state each worker keeps for itself.

    Attributes:
        settings: whatever the schedules may depend on, without secrets. Set it and `steps_per_epoch` before the first
            step.
        after_advance: called with each position that the schedulers reach, also when a resume replays them.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[Any],
        modules: nn.Module,
        local_objects: Sequence[Any],
        epoch_schedulers: Sequence[Any] = (),
    ) -> None:
        self.all = list(dict.fromkeys(inner for optimizer in optimizers for inner in _with_inner(optimizer)))
        self.step_schedulers, self.epoch_schedulers = schedulers, epoch_schedulers
        self.after_advance: Callable[[int], None] = lambda position: None
        self.schedulers, self._local_objects = [*schedulers, *epoch_schedulers], local_objects
        self.settings, self.steps_per_epoch = "", 1
        self._parameter_ids = set(map(id, modules.parameters()))
        self._check_attached()
        self._initial_options = copy.deepcopy([param_group_options(optimizer) for optimizer in self.all])
        self._counted = [inner for one in self.schedulers for inner in with_inner_schedulers(one)]
        self._counts = self._step_counts()
        self.position = 0
        self._scheduled = [one.optimizer for one in self.schedulers]
        self._saved = [one for one in local_objects if isinstance(one, Optimizer)]
        self._first_seen: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()

    def _check_attached(self) -> None:
        if not self.all:
            raise UserError("worker.attach: got no optimizer, expected at least one")
        if len(set(map(id, self.schedulers))) < len(self.schedulers):
            raise UserError("worker.attach: got a scheduler twice, expected it in schedulers= or in epoch_schedulers=")
        for scheduler in self.schedulers:
            if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
                raise UserError(
                    f"worker.attach: got the scheduler {type(scheduler).__name__}, expected an LRScheduler that depends"
                    ' only on the step; pass it as state={"scheduler": ...}, and step it yourself'
                )
            vars(scheduler.optimizer)["_opt_called"] = True  # torch would warn when a worker starts at a later step
        for optimizer in self.all:
            name = type(optimizer).__name__
            if outside := trained_ids(optimizer) - self._parameter_ids:
                raise UserError(
                    f"worker.attach: {name} trains {len(outside)} tensors outside the attached modules, expected none;"
                    " attach all trained modules and regularizers as a list, and make single tensors parameters of one"
                )

    def find_own_schedulers(self) -> OwnSchedulers:
        """Call this before the first step, for the schedulers that the loop has not attached in any way."""
        found = find_schedulers(self.all)
        self._scheduled = [scheduler.optimizer for scheduler in found]
        attached = [*self.schedulers, *(one for one in self._local_objects if isinstance(one, LRScheduler))]
        known = [inner for one in attached for inner in with_inner_schedulers(one)]
        return OwnSchedulers([one for one in found if one not in known], self.all)

    def unscheduled_groups(self) -> list[dict[str, Any]]:
        return [group for one in self.all if one not in self._scheduled for group in one.param_groups]

    def check_foreign(self, optimizer: Optimizer, iteration: int) -> None:
        """Reject a step of an optimizer that was not attached, unless it is temporary, as in a search for inputs."""
        is_temporary = self._first_seen.setdefault(optimizer, iteration) == iteration
        if trained_ids(optimizer) & self._parameter_ids or not (is_temporary or self._is_saved(optimizer)):
            raise UserError(
                f"got a step of an optimizer ({type(optimizer).__name__}) that was not attached, expected all to be;"
                " pass lists, as in worker.attach([generator, critic], [optimizer_g, optimizer_c])"
            )

    def _is_saved(self, optimizer: Optimizer) -> bool:
        """Return whether a local object checkpoints this optimizer, as a regularizer does for its critic."""
        if optimizer not in self._saved:
            tensors = _addresses(list(optimizer.state.values())) or _addresses(optimizer.param_groups)
            if tensors & _addresses([one.state_dict() for one in self._local_objects]):
                self._saved.append(optimizer)
        return optimizer in self._saved

    def _step_counts(self) -> list[Any]:
        return [getattr(scheduler, "last_epoch", None) for scheduler in self._counted]

    def advance(self, position: int) -> None:
        self.check_schedulers()
        while self.position < position:
            self.position += 1
            for scheduler in self.step_schedulers if self.position % self.steps_per_epoch else self.schedulers:
                scheduler.step()
            self.after_advance(self.position)
        self.continue_at(self.position)

    def continue_at(self, position: int) -> None:
        """Accept the state that the schedulers have now as that of `position`."""
        self.position, self._counts = position, self._step_counts()

    def check_schedulers(self) -> None:
        for scheduler, count, expected in zip(self._counted, self._step_counts(), self._counts, strict=True):
            if count != expected:
                raise UserError(
                    f"the loop steps the attached scheduler {type(scheduler).__name__}, expected only worker.steps() to"
                    " advance it; remove scheduler.step()"
                )

    def state_dict(self) -> dict[str, Any]:
        states = [optimizer.state_dict() for optimizer in self.all]
        return {
            "states": states,
            "given": self._initial_options,
            "schedulers": len(self.schedulers),
            "position": self.position,
            "settings": self.settings,
        }

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Return whether all parameter groups matched. Schedulers are replayed, so a longer run gets a longer one."""
        self.advance(state["position"])
        replayed = copy.deepcopy([param_group_options(optimizer) for optimizer in self.all])
        settings = mask_remembered(state["settings"])  # earlier releases stored the secrets
        is_changed = settings != self.settings or state["given"] != self._initial_options
        is_changed |= state.get("schedulers", len(self.schedulers)) != len(self.schedulers)
        results = []
        for optimizer, saved, given, current in zip(self.all, state["states"], state["given"], replayed, strict=True):
            results.append(restore(optimizer, saved, given, current if is_changed else given))
            if is_changed and any(scheduler.optimizer is optimizer for scheduler in self.schedulers):
                with keep_addresses(optimizer):
                    for group, options in zip(optimizer.param_groups, current, strict=True):
                        group.update(lr=options["lr"], initial_lr=options["initial_lr"])
        return all(results)
