"""What `balanced_sync` replaces in torch beyond torch_patches.py, and the private names of torch that this needs."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from gosgd.configs.support.patches import wrap
from gosgd.gossip.queue.learning_rate_scaling import closure_in
from gosgd.trainers.user_scripts.patches.torch_training import is_data_parallel, take_weights_of_rank_0, uncompiled
from gosgd.trainers.user_scripts.process import in_main_thread
from gosgd.trainers.user_scripts.synchronous.models import DDPModel
from gosgd.trainers.user_scripts.synchronous.training import BalancedTraining

Function = Callable[..., Any]

_LINEAR_HOOKS = (default_hooks.allreduce_hook, default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook)
_UNFOLLOWED_OPTIONS = ("delay_all_reduce_named_params", "mixed_precision", "skip_all_reduce_unused_params")


def _training() -> BalancedTraining | None:
    process = in_main_thread()
    return None if process is None else process.balanced


def _followed() -> BalancedTraining | None:
    training = _training()
    return training if training is not None and training.follows else None


def _model_of(ddp: Any) -> tuple[BalancedTraining, DDPModel] | None:
    """Find a DDP by its reducer, because Accelerate's regional compilation calls a shallow copy."""
    training = _training()
    if training is None or training.is_plain:
        return None
    model = next((one for one in training.models.values() if one.reducer is ddp.reducer), None)
    return None if model is None else (training, model)


@functools.cache
def patch_for_balanced_sync() -> None:
    """Report the passes and the updates of a script to its `BalancedTraining`."""
    _patch_construction()
    _patch_passes()
    _patch_updates()


def _patch_construction() -> None:
    signature = inspect.signature(DistributedDataParallel.__init__)

    @wrap("torch", DistributedDataParallel, "__init__")
    def build(original: Function, *arguments: Any, **options: Any) -> None:
        process, training = in_main_thread(), _training()
        if process is None or training is None:
            return original(*arguments, **options)  # type: ignore[no-any-return]
        given = signature.bind(*arguments, **options).arguments
        ddp, module = given.pop("self"), given["module"]
        if not is_data_parallel(module, given.get("process_group"), given.get("device_mesh")):
            training.become_plain("its DDP has only some ranks, or a sharded model")
        if unfollowed := [name for name in _UNFOLLOWED_OPTIONS if given.get(name)]:
            training.become_plain(f"its DDP has the option {unfollowed[0]}")
        if training.is_plain:
            return original(*arguments, **options)  # type: ignore[no-any-return]
        process.begin_to_follow()
        if given.get("init_sync", True):
            take_weights_of_rank_0(module, with_buffers=given.get("broadcast_buffers") is not False)
        # A group of its own tells the sums of gradients from the script's operations.
        whole, backend = process.collectives.default_group, dist.get_backend(given.get("process_group"))
        group = dist.new_group(None, timedelta(seconds=whole.timeout_s), backend, whole.options)
        original(ddp, **given | {"process_group": group, "device_mesh": None, "init_sync": False})
        training.add_model(ddp, process.collectives.newest_group)
        return None

    @wrap("torch", DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(original: Function, ddp: Any, state: Any, hook: Any) -> None:
        found = _model_of(ddp)
        if found is not None and not (state is None or isinstance(state, dist.ProcessGroup)):
            found[0].become_plain("DDP's communication hook has a state, which a restarted worker would lack")
        if found is None or found[0].is_plain:
            return original(ddp, state, hook)  # type: ignore[no-any-return]
        training, model = found
        if hook not in _LINEAR_HOOKS:
            model.may_defer = False
            training.division.object("DDP has a communication hook of the script, which may not be linear")

        @functools.wraps(hook)
        def sum_bucket(state: Any, bucket: Any) -> Any:
            training.hook_model = model
            try:
                return hook(state, bucket)
            finally:
                training.hook_model = None

        return original(ddp, state, sum_bucket)  # type: ignore[no-any-return]

    @wrap("torch", DistributedDataParallel, "_sync_buffers")
    def sync_buffers(original: Function, ddp: Any) -> None:
        """They have come with the last gradients."""
        found = _model_of(ddp)
        if found is not None and hasattr(ddp, "buffer_hook"):
            found[0].become_plain("DDP has a hook for its buffers")
        if found is None or found[0].is_plain:
            original(ddp)

    @wrap("torch", Join, "__enter__")
    def join(original: Function, context: Any) -> Any:
        if (training := _training()) and context._enable:
            training.become_plain("DDP's join lets its ranks make different numbers of steps")
        return original(context)


def _patch_passes() -> None:
    @uncompiled
    def begin_forward(ddp: Any, inputs: Any) -> tuple[tuple[BalancedTraining, DDPModel] | None, Any]:
        found = _model_of(ddp)
        if found is None:
            return None, None
        training, model = found
        if not torch.is_grad_enabled():
            training.before_use(model.module, sys._getframe())
            return None, None
        output = training.before_forward(model, inputs, sys._getframe())
        return (found, None) if output is None else (None, output)

    @uncompiled
    def end_forward(training: BalancedTraining, model: DDPModel, inputs: Any, output: Any) -> None:
        training.after_forward(model, inputs, output)

    @wrap("torch", DistributedDataParallel, "forward")
    def forward(original: Function, ddp: Any, *inputs: Any, **named_inputs: Any) -> Any:
        found, output = begin_forward(ddp, (inputs, named_inputs))
        if found is None:
            return original(ddp, *inputs, **named_inputs) if output is None else output
        try:
            output = original(ddp, *inputs, **named_inputs)
            return output
        finally:
            end_forward(*found, (inputs, named_inputs), output)

    @wrap("torch", torch.autograd, "backward")
    @uncompiled
    def backward(original: Function, tensors: Any, grad_tensors: Any = None, *arguments: Any, **options: Any) -> None:
        training = _followed()
        if training is None or training.is_in_backward:  # activation checkpointing has passes of its own
            return original(tensors, grad_tensors, *arguments, **options)  # type: ignore[no-any-return]
        loss = tensors if isinstance(tensors, Tensor) and grad_tensors is None else None

        def run(weight: float) -> None:
            start = tensors if weight == 1 else torch.utils._pytree.tree_map_only(Tensor, lambda x: x * weight, tensors)
            original(start, grad_tensors, *arguments, **options)

        return training.backward(loss, run)

    @wrap("torch", torch.autograd, "grad")
    def differentiate(original: Function, *arguments: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling() and (training := _followed()) and options.get("create_graph"):
            training.replay.is_possible = False
            training.division.require_equal_parts("the loss contains a gradient, which may be that of a mean")
        return original(*arguments, **options)


def _patch_updates() -> None:
    @uncompiled
    def before(optimizer: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        training, closure = _training(), closure_in(arguments, options)
        if training is None:
            return None
        if closure is None:
            training.before_update(optimizer)
            return None

        def with_report() -> Any:
            """Lightning makes the forward and the backward pass in here."""
            training.after_update(optimizer, is_complete=False)
            loss = closure()
            training.before_update(optimizer)
            return loss

        if "closure" in options:
            return arguments, options | {"closure": with_report}
        return (arguments[0], with_report, *arguments[2:]), options

    @uncompiled
    def after(optimizer: Any, *_: Any) -> None:
        if training := _training():
            training.after_update(optimizer)

    register_optimizer_step_pre_hook(before)
    register_optimizer_step_post_hook(after)

    @wrap("torch", torch.amp.GradScaler, "step")
    def step_with_scaler(original: Function, scaler: Any, *arguments: Any, **options: Any) -> Any:
        result = original(scaler, *arguments, **options)
        if training := _followed():
            training.state.add_control(scaler)
            training.count_update()
        return result
