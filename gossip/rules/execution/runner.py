"""Calls the hooks of an update rule for one worker, and keeps the rule's state."""

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Event, Tensor
from torch.optim import Optimizer

from gosgd.configs.user_code_location import calling_line, defining_line
from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.rules.base import Message, State, UpdateRule
from gosgd.gossip.rules.execution.call_check import CallCheck
from gosgd.gossip.rules.execution.loading import accepts, check_matrix, overrides
from gosgd.gossip.rules.execution.mixer import Mixer, NoMixer, describe_tensor
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.rules.execution.update_hook import UpdateHook
from gosgd.gossip.rules.peer_rule import PeerLink, PeerMessage, PeerRule
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.schedules.neighbour_exchange import NeighbourExchange
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.utils.errors import ConfigError, UserError

_SET_BY_GOSGD = ("step", "lr", "rho")


class RuleRunner:
    """Runs an update rule on one worker.

    Args:
        neighbours: communicates with the neighbours in the topology; None for asynchronous methods.
        block: the elements of the flat vector that the rule sees; by default all.

    Attributes:
        hooks_updates: whether `attach` registers a hook that runs before each optimizer update.
        after_gradient: callback that runs after the rule has replaced the gradients.
    """

    def __init__(
        self,
        rule: UpdateRule,
        flat: FlatParameters,
        job: Job,
        neighbours: NeighbourExchange | None,
        block: slice | None = None,
    ) -> None:
        self._rule = rule
        self._block = block or slice(0, flat.dimension)
        self._vectors = ParameterVectors(flat, block)
        self.has_parameters = self._vectors.size > 0
        rule.rank, rule.workers, rule.shapes = job.rank, job.workers, dict(self._vectors.shapes)
        rule.untrained = flat.untrained
        self._name = type(rule).__name__
        self._flat = flat
        self._shard = [f"shard {job.shard.index} of {job.shard.count}"] if job.shard and job.shard.count > 1 else []
        self._neighbours = neighbours
        self._checks = job.checks
        self._identity = Mix(range(job.workers + 1), np.eye(job.workers + 1))
        self._gradient_takes_mix = accepts(rule, "gradient", 4)
        self.hooks_updates = neighbours is not None or self.overrides("gradient")
        self.after_gradient: Callable[[], None] = lambda: None
        self._optimizers: list[Optimizer] = []
        self._hooks: list[UpdateHook] = []
        self._call_check: CallCheck | None = None
        self._state: State = {}
        self._attributes: dict[str, object] = {}
        self._first_op: Mix | None = None
        self._gradient_step: int | None = None
        self._step = 0
        self._lr: float | None = None

    def overrides(self, hook: str) -> bool:
        """Return whether the rule overrides a hook. Default hooks are skipped to avoid copying the weights."""
        return overrides(self._rule, hook)

    def attach(self, optimizer: Optimizer, before_update: Callable[[], None]) -> None:
        """Call `before_update` in every step of an optimizer.

        Raises:
            UserError: the rule changes gradients, but this is a second optimizer or does not train the model.
        """
        if optimizer in self._optimizers:
            return
        trains_model = any(self._flat.exchanges(param) for group in optimizer.param_groups for param in group["params"])
        if self.overrides("gradient") and (self._hooks or not trains_model):
            got = "a second optimizer" if self._hooks else "an optimizer of other tensors"
            raise UserError(
                f"rule {self._name}: got {got}, expected one optimizer of the model's parameters, because `gradient`"
                " takes all their gradients at once; use parameter groups"
            )
        self.follow_learning_rate(optimizer)
        if self.hooks_updates:
            self._hooks.append(UpdateHook(optimizer, before_update))

    def follow_learning_rate(self, optimizer: Optimizer) -> None:
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)

    @torch.no_grad()
    def start(self, step: int, group: dist.ProcessGroup | None) -> None:
        """Create the rule's initial state. Workers compare their `mix` calls over `group` (None for one worker)."""
        self._call_check = None if group is None else CallCheck(self._name, group)
        for hook in self._hooks:
            hook.take_over_scaling()
        self.begin_step(step)
        self._initialize(self._vectors.weights() if self.overrides("init") else None)

    def _initialize(self, weights: Tensor | None) -> None:
        with self._without_autocast():
            self._state = {} if weights is None else self._rule.init(weights)
        if not isinstance(self._state, dict):
            raise ConfigError(f"rule {self._name}: got {describe_tensor(self._state)} from init, expected a dict")
        self._split(self._state)  # reject unserializable state now instead of at the first checkpoint
        self._attributes = self._attributes or self._attribute_versions()  # a load of weights calls `init` again

    def _without_autocast(self) -> torch.autocast:
        """Disable autocast, which the user's script may have enabled, so that the update rule keeps full precision."""
        return torch.autocast(self._flat.vector.device.type, enabled=False)

    # ---- steps

    def begin_step(self, step: int) -> None:
        """Set the rule's `step` and `lr`."""
        self._step = step
        if self._optimizers and (lr := self._optimizers[0].param_groups[0].get("lr")) is not None:
            self._lr = float(lr)
        self._update_attributes()

    def _update_attributes(self) -> None:
        self._rule.step = self._step
        if self._lr is not None:
            self._rule.lr = self._lr

    def check_matrix(self, move: Mix) -> None:
        """Raise `UserError` if the rule does not support this round's mixing matrix."""
        self._first_op = self._first_op or move
        check_matrix(self._rule, move, self._first_op)

    @torch.no_grad()
    def change_gradient(self, move: Mix | None) -> None:
        """Replace the gradients with the rule's. `move` is the current mixing matrix, or None to mix with no peer."""
        if self._gradient_step == self._rule.step:
            raise ConfigError(
                f"rule {self._name}: got a second gradient in step {self._rule.step}, expected one; call"
                " exchange.step() after each update, and do not use an optimizer that evaluates its closure several"
                " times, such as LBFGS"
            )
        self._gradient_step = self._rule.step
        vectors = self._vectors
        mix = [self._mixer("gradient", move or self._identity)] if self._gradient_takes_mix else []
        vectors.set_gradient(self._call("gradient", vectors.gradient(), vectors.weights(), self._state, *mix))
        self.after_gradient()

    def end_step(self, step: int) -> None:
        """Check that the rule's `gradient` hook ran during this optimizer step."""
        self._step = step
        self._update_attributes()
        if self.overrides("gradient") and self._gradient_step != step:
            raise ConfigError(
                f"rule {self._name}: step {step} ended without a call of `gradient`, which runs as part of"
                " optimizer.step(); use gosgd.attach(model, optimizer), or call exchange.overlap(optimizer) once"
            )

    @torch.no_grad()
    def exchange(self, move: Mix) -> None:
        """Mix weights with the neighbours: parameters through the rule's `exchange`, module buffers by averaging."""
        start = self._block.start
        if self._calls_exchange():
            self._vectors.set_weights(self._call_exchange(self._vectors.weights(), move))
            start = self._flat.parameter_size
        self._mix_exactly(move, self._flat.vector[start : self._block.stop])

    def _calls_exchange(self) -> bool:
        return self.overrides("exchange")

    def _call_exchange(self, weights: Tensor, op: Mix) -> Tensor:
        return self._call("exchange", weights, self._state, self._mixer("exchange", op))

    def _mix_exactly(self, op: Mix, vector: Tensor) -> None:
        assert self._neighbours is not None
        if self._call_check is not None and len(vector):
            self._call_check.wait()
        self._neighbours.mix(op, {self._rule.rank + 1: vector})

    @torch.no_grad()
    def merge(self, load: Callable[[], Event | None], sender: int, staleness: int, share: float) -> Event | None:
        """Merge a GoSGD message: parameters with the rule's `merge` hook, buffers by linear interpolation.

        `load` must copy the received weights into the model. The GPU event that it returns, if any, is passed on.
        """
        buffers = self._flat.vector[self._flat.parameter_size :]
        weights, local_buffers = self._vectors.weights(), buffers.clone()
        event = load()
        buffers.copy_(local_buffers.lerp_(buffers, share))
        self._flat.write_back()
        message = Message(self._vectors.weights(), sender, staleness, share)
        self._vectors.set_weights(self._call("merge", weights, message, self._state))
        return event

    def call_peer_hook(self, hook: str, *arguments: Tensor | PeerMessage, link: PeerLink) -> Tensor:
        """Call `after_step` or `on_message`, and add the user's line to any mistake that gosgd detects."""
        try:
            return self._call(hook, *arguments, self._state, link)
        except ConfigError as error:
            place = calling_line(error) or defining_line(getattr(self._rule, hook))
            text = str(error).removeprefix(f"rule {self._name}: ")
            raise ConfigError(f"rule {self._name}: {text}{place}").with_traceback(error.__traceback__) from None

    @torch.no_grad()
    def disconnect(self, peer: int) -> None:
        assert isinstance(self._rule, PeerRule)
        self._rule.on_disconnect(peer, self._state)

    def _describe_hook(self, hook: str) -> str:
        return f"`{hook}` of step {self._rule.step}"

    def _mixer(self, hook: str, op: Mix) -> Mixer | NoMixer:
        if self._neighbours is None:
            return NoMixer()
        return Mixer(self._describe_hook(hook), op, self._rule.rank, self._neighbours, self._call_check)

    def _call(self, hook: str, *arguments: object) -> Tensor:
        result = self._call_locally(hook, *arguments)
        if self._call_check is not None:
            self._call_check.announce(f"the end of {self._describe_hook(hook)}")
        return result

    def _call_locally(self, hook: str, *arguments: object) -> Tensor:
        where = self._describe_hook(hook)
        with self._without_autocast():
            result = getattr(self._rule, hook)(*arguments)
        if not isinstance(result, Tensor) or result.shape != (self._vectors.size,):
            raise ConfigError(
                f"rule {self._name}: got {describe_tensor(result)} from {where}, expected it to return a tensor of"
                f" shape [{self._vectors.size}]"
            )
        return result

    # ---- shutdown

    def announce_end(self) -> None:
        """Announce the end of training, so that peers that still call `mix` raise an error instead of hanging."""
        if self._call_check is not None:
            self._call_check.announce("the end of the training")

    def wait_for_end(self) -> None:
        """Wait for the pending checks that all workers made the same `mix` calls."""
        if self._call_check is not None:
            self._call_check.wait()
            self._call_check = None

    def close(self) -> None:
        """Remove the optimizer hooks."""
        while self._hooks:
            self._hooks.pop().remove()

    # ---- checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return a CPU copy of the rule's state, tagged with the rule name, rank and world size."""
        constant = self._first_op if self._rule.needs_constant_matrix else None
        return {
            "owner": self._owner,
            "step": self._step,
            **self._copy_to_host(self._state),
            "attributes": self._copy_to_host(self._changed_attributes()),
            "matrix": None if constant is None else torch.tensor(constant.matrix, device="cpu"),
        }

    def _copy_to_host(self, state: State) -> dict[str, Any]:
        tree, tensors = self._split(state)
        return {
            "state": from_tree(tree, {name: tensor.to("cpu", copy=True) for name, tensor in tensors.items()}),
            "on_host": [name for name, tensor in tensors.items() if tensor.device != self._flat.vector.device],
        }

    def _copy_from_host(self, saved: dict[str, Any]) -> State:
        tree, tensors = self._split(saved["state"])
        for name, tensor in tensors.items():
            tensors[name] = tensor.to("cpu" if name in saved["on_host"] else self._flat.vector.device, copy=True)
        state: State = from_tree(tree, tensors)
        return state

    def can_restore(self, saved: dict[str, Any] | None, move: Mix | None) -> bool:
        """Return whether `saved` matches this rule, rank and world size and, if known, the mixing matrix."""
        if saved is None or saved["owner"] != self._owner:
            return False
        return move is None or saved["matrix"] is None or np.array_equal(saved["matrix"].cpu().numpy(), move.matrix)

    def restore(self, saved: dict[str, Any]) -> None:
        """Load a state returned by `state_dict`."""
        self._state = self._copy_from_host(saved)
        for name, value in (self._copy_from_host(saved["attributes"]) if "attributes" in saved else {}).items():
            if isinstance(generator := getattr(self._rule, name, None), torch.Generator):
                generator.set_state(value.cpu())
            else:
                setattr(self._rule, name, value)
        if saved["matrix"] is not None:
            self._first_op = dataclasses.replace(self._identity, matrix=saved["matrix"].cpu().numpy().copy())

    @property
    def _owner(self) -> list[object]:
        block = [] if self._block == slice(0, self._flat.dimension) else [self._block.start, self._block.stop]
        return [self._name, self._rule.rank, self._rule.workers, *block, *self._shard]

    def _split(self, state: State) -> tuple[Any, dict[str, Any]]:
        try:
            return to_tree(state)
        except UserError as error:
            raise ConfigError(f"rule {self._name}: the state cannot be checkpointed: {error}") from None

    def _attribute_versions(self) -> dict[str, object]:
        return {name: _version(value) for name, value in vars(self._rule).items() if name not in _SET_BY_GOSGD}

    def _changed_attributes(self) -> dict[str, Any]:
        """Return the attributes that the rule has changed since `init`. They are state, like the entries of `state`."""
        changed = {}
        for name, version in self._attribute_versions().items():
            if name in self._attributes and self._attributes[name] == version:
                continue
            value = getattr(self._rule, name)
            if isinstance(value, torch.Generator) and name in self._attributes:
                value = value.get_state()
            try:
                to_tree({name: value})
                changed[name] = value
            except UserError as error:
                self._checks.fail("rule_state", f"rule {self._name}: a resume would reset self.{name}: {error}")
        return changed


def _version(value: object) -> object:
    """Return a fingerprint that changes when the value is modified, without copying tensors."""
    if isinstance(value, Tensor):
        return id(value), value._version
    if isinstance(value, torch.Generator):
        return value.get_state().tolist()
    if isinstance(value, dict | list | tuple):
        return [_version(item) for item in (value.values() if isinstance(value, dict) else value)]
    return repr(value)
