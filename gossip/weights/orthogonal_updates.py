"""Replaces an optimizer's update of each hidden weight matrix by its orthogonal factor, through step hooks.

The update is the difference between the weights after and before the step, so the old weights must be kept. The
optimizers of `torch.optim` treat each tensor separately, so they can update a large model in small batches of matrices,
and only one batch is copied at a time. Any other optimizer may couple its tensors, and needs a copy of all matrices.
"""

import functools
import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import LBFGS, SGD, Adadelta, Adagrad, Adamax, Optimizer, RMSprop
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.hidden_matrices import HiddenMatrices
from gosgd.gossip.weights.learning_rate_scaling import StepArguments, find_closure
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.gossip.weights.orthogonalization import batch_by_shape, make_orthogonal, split_batch
from gosgd.gossip.weights.sharded_replicas import is_sharded
from gosgd.utils.errors import UserError

__all__ = ["is_orthogonalized", "orthogonal_share", "orthogonalize", "orthogonalize_as"]

ParamGroup = dict[str, Any]

_log = logging.getLogger("gosgd")
_SMALL_MODEL_ELEMENTS = 1 << 18
"""Up to this many hidden weights, the number of operations matters more than their memory, so batches are not split."""
_BATCHES_PER_MODEL = 12
"""A batch holds at most this share of a larger model's hidden weights, because it is copied up to seven times."""
_ADD_DECAY_TO_GRADIENT = (Adadelta, Adagrad, Adamax, RMSprop)

_hooks: WeakKeyDictionary[Optimizer, _StepHooks] = WeakKeyDictionary()


def orthogonalize(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
) -> None:
    """Orthogonalize the update of each hidden weight matrix in every later `optimizer.step()`.

    This is `train.orthogonalize` for a script. Call it before the first step, either before or after `gosgd.attach`, or
    without any exchange. If a step would change a matrix W to (1 − λ) · W + U, where λ is the weight decay of that
    step, the result is instead

        W ← (1 − λ) · W + c · O(U)

    O(U) sets all singular values of U to about 1, as Muon does. The factor c keeps the progress along U, but limits the
    norm to twice that of U. Convolution kernels, LoRA factors and each expert of a stack count as matrices.
    Embeddings, output heads, biases and normalization layers keep their updates. The heads are found in the first
    forward pass.

    Args:
        model: the model, or a list of models.
        optimizer: the optimizer, or a list of them. For a wrapper such as SAM, this applies to its base optimizer.
        include: glob patterns of additional parameters or modules to orthogonalize.
        exclude: glob patterns of parameters or modules that keep their updates.

    Raises:
        UserError: the optimizers have no hidden matrix of the model, one is L-BFGS, the model is sharded or lazy, or a
            pattern matches nothing.
    """
    orthogonalize_as("", model, optimizer, include, exclude)


def orthogonalize_as(
    prefix: str,
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    include: Sequence[str],
    exclude: Sequence[str],
) -> None:
    """`orthogonalize`, for a caller whose options `include` and `exclude` have a prefix."""
    models = [model] if isinstance(model, nn.Module) else model
    for one_model in models:
        _check_model(one_model)
    selections = HiddenMatrices.of_models(models, include, exclude, prefix)
    given = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    optimizers = [base for one in given for base in _base_optimizers(one)]
    trained = _parameters(optimizers)
    if any(is_sharded(weight) for selection in selections for weight in selection.selected):
        raise UserError(
            "orthogonalize: got a sharded model, expected whole matrices in each process; use gosgd.MuonAdamW, which"
            " supports FSDP2"
        )
    if not any(selection.may_select(tensor) for selection in selections for tensor in trained):
        raise UserError(
            "orthogonalize: got an optimizer without hidden weight matrices of the model, expected it to train a"
            " linear, convolutional, attention or recurrent layer before the output layer; do not orthogonalize this"
            " training"
        )
    _install_ordering_hook()
    for selection in selections:
        selection.watch(trained)
    for one in optimizers:
        if one not in _hooks:
            _hooks[one] = _StepHooks(one)
        _hooks[one].selections += selections


def is_orthogonalized(optimizer: Optimizer) -> bool:
    return optimizer in _hooks


def orthogonal_share(optimizers: Collection[Optimizer]) -> float | None:
    """Return the share of the trained weights that get orthogonal updates, or None if no optimizer makes any."""
    groups = [group for one in optimizers for group in one.param_groups if group.get("muon")]
    hooks = [_hooks[one] for one in optimizers if one in _hooks]
    if not groups and not hooks:
        return None
    covered = {weight for group in groups for weight in group["params"]}
    covered.update(*(selection.selected for one in hooks for selection in one.selections))
    trained = {tensor for tensor in _parameters(optimizers) if tensor.requires_grad}
    return sum(map(torch.numel, covered & trained)) / max(1, sum(map(torch.numel, trained)))


def _parameters(optimizers: Iterable[Optimizer]) -> set[Tensor]:
    return {tensor for one in optimizers for group in one.param_groups for tensor in group["params"]}


def _check_model(model: nn.Module) -> None:
    if not isinstance(model, nn.Module):
        raise UserError(f"orthogonalize: got the model {type(model).__name__}, expected a Module or a list of them")
    if any(map(is_lazy, model.parameters())):
        raise UserError("orthogonalize: got lazy parameters, expected their shapes; run a forward pass first")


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
    """Weights of one shape and parameter group, and their matrices [N, rows, columns] before the update."""

    matrices: list[Tensor]
    before: Tensor
    decay: float | Tensor


class _StepHooks:
    """The hooks of one optimizer. They hold no reference to it, so that it can be garbage-collected."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.selections: list[HiddenMatrices] = []
        self.shapes: dict[Tensor, tuple[int, int]] = {}  # of the matrices in each selected weight
        self._revisions: list[int] | None = None
        self._snapshots: list[_Snapshot] = []
        self._withheld_gradients: dict[Tensor, Tensor | None] = {}
        # Unlike the hooks of an exchange, these are part of the update, so a CUDA graph must capture them.
        self._pre_hook = optimizer.register_step_pre_hook(run_eagerly(self._before_step))
        self._post_hook = optimizer.register_step_post_hook(run_eagerly(self._after_step))

    def move_innermost(self) -> None:
        """Other hooks merge messages, scale the learning rate and send the weights. None of that is an update."""
        _move_hook(self._pre_hook, last=True)
        _move_hook(self._post_hook, last=False)

    def _select(self, optimizer: Optimizer) -> bool:
        """Take the latest forward passes into account, and return whether that has changed the selection."""
        for selection in self.selections:
            selection.update()
        revisions = [selection.revision for selection in self.selections]
        if revisions == self._revisions:
            return False
        shapes = {weight: one.matrix_shape(weight) for one in self.selections for weight in one.selected}
        shapes = {weight: shape for weight, shape in shapes.items() if min(shape) > 1}
        has_changed = self._revisions is None or set(shapes) != set(self.shapes)
        self._revisions, self.shapes = revisions, shapes
        if has_changed:
            share = orthogonal_share([optimizer]) or 0
            _log.info("orthogonalize: %.1f%% of the trained weights get orthogonal updates", 100 * share)
        return has_changed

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
        self._select(optimizer)
        decays = [
            _decay_of_step(optimizer, group) if self._trained(group) or closure else 0.0
            for group in optimizer.param_groups
        ]
        if closure is not None and not is_torch_step:
            closure = functools.partial(_run_closure, self._snapshots, closure)
            closure = functools.partial(self._reselect_after, optimizer, decays, closure)
        self._begin_updates(optimizer, decays, plain_step if is_torch_step else None)
        if closure is None:
            return None
        return ((args[0], closure, *args[2:]), kwargs) if len(args) > 1 else (args, kwargs | {"closure": closure})

    @torch.no_grad()
    def _begin_updates(
        self, optimizer: Optimizer, decays: list[float | Tensor], torch_step: Callable[[Optimizer], Any] | None
    ) -> None:
        num_elements = sum(weight.numel() for weight in self.shapes if weight.requires_grad)
        is_large = num_elements > _SMALL_MODEL_ELEMENTS
        batch_elements = num_elements // _BATCHES_PER_MODEL if is_large else _SMALL_MODEL_ELEMENTS
        for group, decay in zip(optimizer.param_groups, decays, strict=True):
            trained = self._trained(group)
            for shape in dict.fromkeys(self.shapes[weight] for weight in trained):
                for batch in batch_by_shape((one for one in trained if self.shapes[one] == shape), batch_elements):
                    if is_large and torch_step is not None:
                        self._update_early(optimizer, torch_step, group, _Snapshot(batch, _stack(batch, shape), decay))
                    else:
                        self._snapshots.append(_Snapshot(batch, _stack(batch, shape), decay))

    def _trained(self, group: ParamGroup) -> list[Tensor]:
        if group.get("muon"):  # Muon's updates are already orthogonal
            return []
        return [tensor for tensor in group["params"] if tensor.requires_grad and tensor in self.shapes]

    def _reselect_after(
        self, optimizer: Optimizer, decays: list[float | Tensor], closure: Callable[..., Any], *args: Any, **kwargs: Any
    ) -> Any:
        loss = closure(*args, **kwargs)
        if self._select(optimizer):
            self._snapshots = []
            self._begin_updates(optimizer, decays, None)
        return loss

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
    for matrices, before, _ in snapshots:
        before.sub_(_stack(matrices, before.shape[1:]))
    loss = closure(*args, **kwargs)
    for matrices, before, _ in snapshots:
        before.add_(_stack(matrices, before.shape[1:]))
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


def _stack(weights: list[Tensor], shape: Sequence[int]) -> Tensor:
    return torch.cat([weight.detach().reshape(-1, *shape) for weight in weights])


@torch.no_grad()
def _replace_updates(snapshot: _Snapshot) -> None:
    matrices, before, decay = snapshot
    updates = _stack(matrices, before.shape[1:]).to(torch.promote_types(before.dtype, torch.float32)).sub_(before)
    # A matrix has not decayed if it had no gradient, or if GradScaler skipped the step. Only the device knows that.
    rates = torch.linalg.matrix_norm(updates, keepdim=True).sign_().mul_(decay)
    for part in split_batch(updates.addcmul_(before, rates)):
        make_orthogonal(part)
    updates.addcmul_(before, rates, value=-1).add_(before)
    for matrix, values in zip(matrices, updates.chunk(len(matrices)), strict=True):
        matrix.copy_(values.view(matrix.shape))
