"""Replaces an optimizer's update of each hidden weight matrix by its orthogonal factor, through step hooks.

The update is the difference between the weights after and before the step, so the old weights must be kept. The
optimizers of `torch.optim` treat each tensor separately, so they can update a large model in small batches of matrices,
and only one batch is copied at a time. Any other optimizer may couple its tensors, and needs a copy of all matrices.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import LBFGS, SGD, Adadelta, Adagrad, Adamax, Optimizer, RMSprop
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.hidden_matrices import hidden_weights
from gosgd.gossip.weights.learning_rate_scaling import StepArguments, find_closure
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.gossip.weights.orthogonalization import batch_by_shape, make_orthogonal
from gosgd.gossip.weights.sharded_replicas import is_sharded
from gosgd.utils.errors import UserError

__all__ = ["is_orthogonalized", "orthogonalize"]

ParamGroup = dict[str, Any]

_SMALL_MODEL_ELEMENTS = 1 << 18
"""Up to this many hidden weights, the number of operations matters more than their memory, so batches are not split."""
_BATCHES_PER_MODEL = 12
"""A batch holds at most this share of a larger model's hidden weights, because it is copied up to seven times."""
_ADD_DECAY_TO_GRADIENT = (Adadelta, Adagrad, Adamax, RMSprop)

_hooks: WeakKeyDictionary[Optimizer, _StepHooks] = WeakKeyDictionary()


def orthogonalize(model: nn.Module | Sequence[nn.Module], optimizer: Optimizer | Sequence[Optimizer]) -> None:
    """Orthogonalize the update of each hidden weight matrix in every later `optimizer.step()`.

    This is `train.orthogonalize` for a script. Call it before the first step, either before or after `gosgd.attach`, or
    without any exchange. If a step would change a matrix W to (1 − λ) · W + U, where λ is the weight decay of that
    step, the result is instead

        W ← (1 − λ) · W + c · O(U)

    O(U) sets all singular values of U to about 1, as Muon does. The factor c keeps the progress along U, but limits the
    norm to twice that of U. Convolution kernels and LoRA factors count as matrices. Embeddings, the output layer,
    biases and normalization layers keep their updates.

    Args:
        model: the model, or a list of models.
        optimizer: the optimizer, or a list of them. For a wrapper such as SAM, this applies to its base optimizer.

    Raises:
        UserError: the optimizers have no hidden matrix of the model, one is L-BFGS, or the model is sharded or lazy.
    """
    models = [model] if isinstance(model, nn.Module) else model
    matrices = {matrix for one in models for matrix in _find_matrices(one)}
    given = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    optimizers = [base for one in given for base in _base_optimizers(one)]
    if not any(tensor in matrices for one in optimizers for group in one.param_groups for tensor in group["params"]):
        raise UserError(
            "orthogonalize: got an optimizer without hidden weight matrices of the model, expected it to train a"
            " linear, convolutional, attention or recurrent layer before the output layer; do not orthogonalize this"
            " training"
        )
    _install_ordering_hook()
    for one in optimizers:
        if one not in _hooks:
            _hooks[one] = _StepHooks(one)
        _hooks[one].matrices |= matrices


def is_orthogonalized(optimizer: Optimizer) -> bool:
    return optimizer in _hooks


def _find_matrices(model: nn.Module) -> list[Tensor]:
    """Return the hidden weights with several rows and columns, including frozen ones, which may be trained later."""
    if not isinstance(model, nn.Module):
        raise UserError(f"orthogonalize: got the model {type(model).__name__}, expected a Module or a list of them")
    if any(map(is_lazy, model.parameters())):
        raise UserError("orthogonalize: got lazy parameters, expected their shapes; run a forward pass first")
    bare_model = model.module if isinstance(model, DistributedDataParallel) else model
    weights = hidden_weights(bare_model, include_frozen=True).values()
    if any(map(is_sharded, weights)):
        raise UserError(
            "orthogonalize: got a sharded model, expected whole matrices in each process; use gosgd.MuonAdamW, which"
            " supports FSDP2"
        )
    return [weight for weight in weights if 1 < len(weight) < weight.numel()]


def _base_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers to which a wrapper delegates its steps, or else the optimizer itself."""
    if not isinstance(optimizer, Optimizer):
        raise UserError(f"orthogonalize: got the optimizer {type(optimizer).__name__}, expected a torch Optimizer")
    if isinstance(optimizer, LBFGS):
        raise UserError(
            "orthogonalize: got L-BFGS, expected another optimizer, because its curvature estimate assumes that its"
            " updates are applied unchanged"
        )
    inner = [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]
    return [base for one in inner for base in _base_optimizers(one)] or [optimizer]


@functools.cache
def _install_ordering_hook() -> None:
    """An optimizer's hooks cannot be reordered while they run, but a global hook runs before all of them."""

    def reorder(optimizer: Optimizer, *_: Any) -> None:
        if optimizer in _hooks:
            _hooks[optimizer].move_innermost()

    register_optimizer_step_pre_hook(run_eagerly(reorder))


class _Snapshot(NamedTuple):
    """Matrices of one shape and parameter group, and their values [N, rows, columns] before the update."""

    matrices: list[Tensor]
    before: Tensor
    decay: float | Tensor


class _StepHooks:
    """The hooks of one optimizer. They hold no reference to it, so that it can be garbage-collected."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.matrices: set[Tensor] = set()
        self._snapshots: list[_Snapshot] = []
        self._withheld_gradients: dict[Tensor, Tensor | None] = {}
        # Unlike the hooks of an exchange, these are part of the update, so a CUDA graph must capture them.
        self._pre_hook = optimizer.register_step_pre_hook(run_eagerly(self._before_step))
        self._post_hook = optimizer.register_step_post_hook(run_eagerly(self._after_step))

    def move_innermost(self) -> None:
        """Other hooks merge messages, scale the learning rate and send the weights. None of that is an update."""
        _move_hook(self._pre_hook, last=True)
        _move_hook(self._post_hook, last=False)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepArguments | None:
        # Hooks run twice if a subclass calls super().step(), and torch skips the post-hook after an exception.
        self._snapshots.clear()
        self._snapshots, self._withheld_gradients = [], {}
        closure = find_closure(args, kwargs)
        plain_step = inspect.unwrap(type(optimizer).step)  # without hooks
        is_torch_step = plain_step.__module__.startswith("torch.optim.")
        if closure is not None and is_torch_step:  # which would begin with the same call
            with torch.enable_grad():
                loss = closure()
            closure = lambda: loss  # noqa: E731
        elif closure is not None:
            closure = functools.partial(_run_closure, self._snapshots, closure)

        num_elements = sum(matrix.numel() for matrix in self.matrices if matrix.requires_grad)
        is_large = num_elements > _SMALL_MODEL_ELEMENTS
        batch_elements = num_elements // _BATCHES_PER_MODEL if is_large else _SMALL_MODEL_ELEMENTS
        with torch.no_grad():
            for group, batch, decay in self._batches(optimizer, batch_elements):
                if is_large and is_torch_step:
                    self._update_early(optimizer, plain_step, group, _Snapshot(batch, _stack(batch), decay))
                else:
                    self._snapshots.append(_Snapshot(batch, _stack(batch), decay))
        if closure is None:
            return None
        return ((args[0], closure, *args[2:]), kwargs) if len(args) > 1 else (args, kwargs | {"closure": closure})

    def _batches(
        self, optimizer: Optimizer, batch_elements: int
    ) -> Iterator[tuple[ParamGroup, list[Tensor], float | Tensor]]:
        for group in optimizer.param_groups:
            trained = [tensor for tensor in group["params"] if tensor.requires_grad and tensor in self.matrices]
            if trained and not group.get("muon"):  # Muon's updates are already orthogonal
                decay = _decay_of_step(optimizer, group)
                yield from ((group, batch, decay) for batch in batch_by_shape(trained, batch_elements))

    def _update_early(
        self, optimizer: Optimizer, plain_step: Callable[[Optimizer], Any], group: ParamGroup, snapshot: _Snapshot
    ) -> None:
        """Take the step for one batch, and withhold its gradients so that the step of the other tensors skips it."""
        all_groups, optimizer.param_groups = optimizer.param_groups, [group | {"params": snapshot.matrices}]
        try:
            plain_step(optimizer)
        finally:
            optimizer.param_groups = all_groups
        _replace_updates(snapshot)
        for matrix in snapshot.matrices:
            self._withheld_gradients[matrix], matrix.grad = matrix.grad, None

    def _after_step(self, *_: Any) -> None:
        while self._snapshots:
            _replace_updates(self._snapshots.pop())
        while self._withheld_gradients:
            matrix, gradient = self._withheld_gradients.popitem()
            matrix.grad = gradient


def _run_closure(snapshots: list[_Snapshot], closure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Leave out what the closure does to the weights: its first forward pass may load those of other workers."""
    for snapshot in snapshots:
        snapshot.before.sub_(_stack(snapshot.matrices))
    loss = closure(*args, **kwargs)
    for snapshot in snapshots:
        snapshot.before.add_(_stack(snapshot.matrices))
    return loss


def _move_hook(handle: RemovableHandle, last: bool) -> None:
    if (hooks := handle.hooks_dict_ref()) is not None:
        hooks.move_to_end(handle.id, last)


def _decay_of_step(optimizer: Optimizer, group: ParamGroup) -> float | Tensor:
    """Return the fraction of the weights that the coming step removes by weight decay. Call this once per step."""
    weight_decay = group.get("weight_decay")
    if not weight_decay or group.get("lr") is None:
        return 0.0
    if isinstance(optimizer, SGD) and (momentum := group["momentum"]):
        # The momentum buffer has accumulated the decay of earlier steps. The group puts this sum into checkpoints.
        earlier = group.get("decay_in_momentum")
        total = weight_decay if earlier is None else momentum * earlier + (1 - group["dampening"]) * weight_decay
        group["decay_in_momentum"] = total
        weight_decay = weight_decay + momentum * total if group["nesterov"] else total
    elif not group.get("decoupled_weight_decay", not isinstance(optimizer, _ADD_DECAY_TO_GRADIENT)):
        return 0.0  # an adaptive optimizer normalizes an L2 penalty together with the rest of the gradient
    decay: float | Tensor = group["lr"] * group.get("adamw_lr_factor", 1) * weight_decay
    return decay


def _stack(weights: list[Tensor]) -> Tensor:
    return torch.stack([weight.detach().flatten(1) for weight in weights])


@torch.no_grad()
def _replace_updates(snapshot: _Snapshot) -> None:
    matrices, before, decay = snapshot
    updates = _stack(matrices).to(torch.promote_types(before.dtype, torch.float32)).sub_(before)
    # A matrix has not decayed if it had no gradient, or if GradScaler skipped the step. Only the device knows that.
    rates = torch.linalg.matrix_norm(updates, keepdim=True).sign_().mul_(decay)
    make_orthogonal(updates.addcmul_(before, rates))
    updates.addcmul_(before, rates, value=-1).add_(before)
    for matrix, values in zip(matrices, updates, strict=True):
        matrix.copy_(values.view(matrix.shape))
