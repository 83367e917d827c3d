"""Records activations for a regularizer, with support for `torch.compile` and activation checkpointing."""

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from gosgd.regularizers.data_flow import tracing
from gosgd.regularizers.forward_pass import ForwardPass
from gosgd.regularizers.layer_hooks import HookPointsByLayer, LayerCall, LayerHooks, WatchedLayer
from gosgd.regularizers.layer_selection import Layers, is_features_last
from gosgd.regularizers.module_hooks import ModuleHook, assume_constant_result
from gosgd.regularizers.padding import PaddingMaskTracker
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_CHANNELS_FIRST_LAYERS = (nn.Conv1d, nn.ConvTranspose1d, nn.BatchNorm1d, nn.GroupNorm)
_UNUSED_LAYER_PATIENCE = 50
"""Warn of a layer that is missing from this many first batches. Stochastic depth and experts skip layers briefly."""


class Observation(NamedTuple):
    """The activations captured for one call of a layer."""

    layer: str
    inputs: tuple[Any, ...]
    output: Tensor
    has_units_last: bool  # whether `output` is [batch, ..., features] rather than [batch, channels, ...]
    mask: Tensor | None  # [batch, seq], or [batch, 1, seq] if the channels come first; False marks padding

    def with_units_last(self) -> Observation:
        """Turn a padded [batch, channels, seq] into [batch, seq, channels]."""
        if self.mask is None or self.mask.dim() == 2:
            return self
        shape = self.mask[:, 0].shape
        inputs = tuple(
            x.mT if isinstance(x, Tensor) and x.dim() == 3 and x.shape[::2] == shape else x for x in self.inputs
        )
        return Observation(self.layer, inputs, self.output.mT, True, self.mask[:, 0])


class Recorder:
    """Captures layer activations during training, and passes each to the `observe` callback exactly once.

    Under `torch.compile` or activation checkpointing, the callback is postponed until after the forward pass.

    Attributes:
        before_first_pass: one-time callback that gets the model's arguments before the first pass with gradients.
        needs_whole_model: whether to warn if that callback is missed because only submodules are called.
        current: the record that hooks write to.
        only_last_pass: whether each pass outside `keep_passes` replaces the earlier ones.
        masks_all_layouts: whether a padding mask also applies to 1D convolutions and to REVE's pooling.
    """

    def __init__(self, model: nn.Module, observe: Callable[[Observation], Any]) -> None:
        self.model = model
        self.padding = PaddingMaskTracker(model)
        self.before_first_pass: Callable[[tuple[Any, ...], dict[str, Any]], None] | None = None
        self.needs_whole_model = True
        self.only_last_pass = False
        self.masks_all_layouts = True
        self._observe = observe
        self._includes_frozen = False  # whether to also record layers that are in eval mode
        self._hooks = LayerHooks(model, {}, {}, self._wants, self._receive)
        self._keeps_passes = False  # whether new passes count even if their output is discarded
        self._unused: list[str] = []  # selected layers that have never been recorded
        self._batches = 0  # training batches so far, counted only while there are unused layers
        self._ignored_backward: int | None = None
        self._warned: set[str] = set()  # warning messages that were already logged
        self._handles = [
            ModuleHook(model, self._begin, before=True, prepend=True, with_kwargs=True),
            ModuleHook(model, self._end, always_call=True),
        ]
        self._clear()
        _recorders().add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Give a copy an empty record, because tensors with an autograd graph cannot be copied."""
        empty = ForwardPass()
        record = {"current": empty, "_latest": empty, "_direct_calls": ForwardPass()}
        return vars(self) | record | {"_has_run": False, "_keeps_passes": False}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _recorders().add(self)

    def watch(self, layers: Layers, places: HookPointsByLayer, untraced: Layers, includes_frozen: bool) -> None:
        """Install hooks on `layers`, replacing the previous layer hooks.

        Args:
            untraced: layers that did not run on the example batch. If they run later, a warning says they are skipped.
            includes_frozen: whether to record layers that are in eval mode while the model is training.
        """
        self._hooks.remove()
        self._includes_frozen, self._unused = includes_frozen, list(layers)
        self._hooks = LayerHooks(self.model, untraced | layers, places, self._wants, self._receive)
        for name in untraced:
            self._hooks.layers[name].is_untraced = True

    @contextlib.contextmanager
    def keep_passes(self) -> Iterator[None]:
        """Start an empty record, to which every pass in this context is added."""
        was_keeping, self._keeps_passes = self._keeps_passes, True
        if not was_keeping:
            self._clear()
        try:
            yield
        finally:
            self._keeps_passes = was_keeping

    def _clear(self) -> None:
        self._latest = ForwardPass()  # the last pass with gradients
        self._latest.is_outdated = True  # direct calls of submodules count only until the model itself is called
        self._direct_calls = ForwardPass()  # within `keep_passes`, all calls of submodules from outside the model
        self._has_run = False
        self._has_gradients = True  # whether the last call of the model had gradients
        self._leave_model()
        self._hooks.reset()

    def _leave_model(self) -> None:
        self._is_in_model = False
        self.current = self._direct_calls if self._keeps_passes else self._latest

    def _begin(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if tracing.is_active or _is_in_backward_pass():
            return
        if torch.is_grad_enabled() and _needs_first_pass_callback(self):
            _run_first_pass_callback(self, *args, **kwargs)
        if self._keeps_passes:
            self._hooks.mark_unfinished()  # of direct calls since the previous pass
        self._hooks.reset()
        self._has_run = self._is_in_model = True
        self._has_gradients = torch.is_grad_enabled()
        if not self._has_gradients:
            self.current = ForwardPass()  # discarded when the pass ends
            return
        previous = self._latest if self._keeps_passes or not self.only_last_pass else None
        self.current = self._latest = ForwardPass(previous, self.model.training, self._keeps_passes)
        if not torch.compiler.is_compiling():
            self._latest.drop_finished_passes()
        if not self._keeps_passes:
            self._direct_calls = ForwardPass()
        if self._hooks.functions_of_model is not None:
            self._hooks.functions_of_model.start()

    def _end(self, inputs: Any, output: Any) -> None:
        if tracing.is_active or _is_in_backward_pass():
            return
        if self._hooks.functions_of_model is not None:
            self._hooks.functions_of_model.stop()
        if not torch.compiler.is_compiling():
            self.current.watch_backward(output)
        self._hooks.mark_unfinished()
        self._leave_model()

    def _wants(self, layer: WatchedLayer) -> LayerCall | None:
        if tracing.is_active:
            return None
        if _is_in_backward_pass():
            _reject_reentrant_checkpointing(layer)
            return None
        may_be_frozen = self._includes_frozen or isinstance(layer.module, nn.modules.batchnorm._BatchNorm)
        is_training = layer.module.training or (may_be_frozen and self.model.training)
        self._has_run, layer.is_reentrant = True, False
        if not torch.is_grad_enabled():
            layer.is_reentrant = is_training and _is_in_autograd_function()
            if self._is_in_model and self._has_gradients:  # otherwise, only a backward pass shows that this is training
                _reject_reentrant_checkpointing(layer)
                layer.advance(wraps=False)
            return None
        call = layer.advance(wraps=len(layer.calls) > 1 and not self._is_in_model)
        if is_training and layer.is_untraced:
            layer.is_missed = True
        return call if is_training and not layer.is_untraced else None

    def _receive(self, call: LayerCall, inputs: tuple[Any, ...], output: Tensor) -> None:
        # Under activation checkpointing, process the activations after the forward pass. The recomputation does not
        # run the regularizer, so running it here would make the two passes save different tensors.
        if torch.compiler.is_compiling() or self.current.has_deferred or _has_saved_tensors_hooks():
            self.current.defer((call, inputs, output.clone(), self.padding.mask))
        else:
            self._record(self.current, call, inputs, output, self.padding.mask)

    def _record(
        self, record: ForwardPass, call: LayerCall, inputs: tuple[Any, ...], output: Tensor, mask: Tensor | None
    ) -> None:
        if not output.numel():
            return  # a mixture-of-experts layer that received no samples
        module = self._hooks.layers[call.name].module
        features_last = is_features_last(module, output) if call.point is None else call.point.axis == -1
        # Disable torch function modes, so that the regularizer's own ReLU calls are not mistaken for the model's.
        with torch.autocast(output.device.type, enabled=False), torch._C.DisableTorchFunction():
            observation = self._align_mask(Observation(call.name, inputs, output, features_last, mask), module)
            if observation.mask is not None:
                record.masked.add(call.name)
            record.batch_sizes += [*output.shape[:1], *observation.output.shape[:1]]
            record.seen.setdefault(call.name, []).append(self._observe(observation))

    def _align_mask(self, observation: Observation, module: nn.Module) -> Observation:
        layer, inputs, output, has_units_last, mask = observation
        if mask is not None and has_units_last and self.padding.is_time_first(layer, output, mask):
            inputs = tuple(
                x.transpose(0, 1) if isinstance(x, Tensor) and x.shape[:2] == output.shape[:2] else x for x in inputs
            )
            return observation._replace(inputs=inputs, output=output.transpose(0, 1))
        if mask is None or (has_units_last and output.dim() > 2 and output.shape[:2] == mask.shape):
            return observation
        has_channels = self.masks_all_layouts and not has_units_last and isinstance(module, _CHANNELS_FIRST_LAYERS)
        if has_channels and output.dim() == 3 and output.shape[::2] == mask.shape:
            return observation._replace(mask=mask[:, None])
        if output.dim() == 2 and len(output) == len(mask):  # pooled to one row per sequence, so there is no padding
            return observation._replace(mask=None)
        if output.dim() == 2 and len(output) == mask.numel():  # flattened to [batch * seq, features], as in OPT
            return observation._replace(output=output.reshape(*mask.shape, -1), has_units_last=True)
        self.warn_once(
            "the padding mask of shape %s does not match the output shape %s of layer %r, so all positions are"
            " regularized, including the padding",
            *(list(mask.shape), list(output.shape), layer),
        )
        return observation._replace(mask=None)

    def collect(self) -> list[ForwardPass]:
        """Return and clear the recorded training passes, oldest first.

        Raises:
            UserError: the model has not run since the last call.
        """
        if not self._has_run:
            raise UserError(
                "the regularizer got no activations, expected a forward pass of the model in training mode before each"
                " call of the regularizer"
            )
        self.padding.reset()
        if not self._has_gradients and not torch.is_grad_enabled():
            return []  # a validation step must not consume the record of a training pass
        passes = self._finish_passes()
        self._warn_of_missed_layers(passes)
        self._clear()
        return passes

    def _finish_passes(self) -> list[ForwardPass]:
        self._latest.drop_finished_passes()
        passes = [self._latest, self._direct_calls]
        while passes[0].previous is not None:
            passes.insert(0, passes[0].previous)
        passes = [record for record in passes if record.is_training or record.seen or record.has_deferred]
        if len(passes) > 1 and not torch.compiler.is_compiling():
            passes = [record for record in passes if not record.is_graph_freed()]
        for record in passes:
            captures = record.pop_deferred()
            while captures:  # release each tensor as soon as it is processed
                self._record(record, *captures.pop())
        return passes

    def after_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Forget the passes of earlier weights. Compiled code cannot do so itself, and would keep them in memory."""
        if self._has_run and not self._keeps_passes:
            updated = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
            if any(id(parameter) in updated for parameter in self.model.parameters()):
                self._latest.previous, self._latest.is_outdated = None, True

    def _warn_of_missed_layers(self, passes: list[ForwardPass]) -> None:
        self._hooks.mark_unfinished()
        if missed_layers := [name for name, layer in self._hooks.layers.items() if layer.is_missed]:
            self.warn_once(
                "these layers are not regularized, because this batch and example_inputs do not take the same path"
                " through the model: %s; select modules with the options `layers` and `at: layer`",
                ", ".join(missed_layers),
            )
        if passes and self.before_first_pass is not None and self.needs_whole_model:
            self.warn_once(
                "submodules were called instead of the whole model, so the regularizer sees the output of each layer"
                " before any normalization that follows it; pass example_inputs, or at='layer'"
            )
        if self._unused and (passes or (self.model.training and torch.is_grad_enabled())):
            self._unused = [name for name in self._unused if not any(name in record.seen for record in passes)]
            self._batches += 1
            if self._batches == _UNUSED_LAYER_PATIENCE:
                self.warn_of_unused_layers()

    def warn_of_unused_layers(self) -> None:
        if self._unused and self._batches:
            self.warn_once(
                "these layers have not been regularized in any of %d batches, because they never ran in training mode"
                " with gradients: %s; call them as layer(x), or leave them out of the option `layers`",
                *(self._batches, ", ".join(self._unused)),
            )
            self._unused = []

    def ignore_recomputation(self, gradient: Tensor) -> None:
        """Backward hook that discards whatever the rest of this backward pass records.

        Compiled code cannot tell that activation checkpointing is running it a second time.
        """
        if self._ignored_backward == (backward_id := torch._C._current_graph_task_id()):
            return  # the loss contains several penalties
        self._ignored_backward = backward_id
        state = self.current, self._latest, self._direct_calls, self._has_run
        self.current = ForwardPass()

        def restore() -> None:
            self.current, self._latest, self._direct_calls, self._has_run = state
            self._hooks.reset()

        torch.autograd.Variable._execution_engine.queue_callback(restore)

    def warn_once(self, text: str, *arguments: object) -> None:
        if text not in self._warned:
            self._warned.add(text)
            _log.warning(text, *arguments)

    def remove(self) -> None:
        for handle in (*self._handles, *self.padding.handles):
            handle.remove()
        self._hooks.remove()
        self._clear()


@functools.cache
def _recorders() -> weakref.WeakSet[Recorder]:
    """Return the recorders that hear of each optimizer step in this process."""
    recorders: weakref.WeakSet[Recorder] = weakref.WeakSet()

    def after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            for recorder in recorders:
                recorder.after_optimizer_step(optimizer)

    register_optimizer_step_post_hook(after_step)
    return recorders


def _reject_reentrant_checkpointing(layer: WatchedLayer) -> None:
    if layer.is_reentrant:
        raise UserError(
            f"layer {layer.name!r} runs under reentrant checkpointing, where a loss on its output would have no"
            " gradient; pass use_reentrant=False to checkpoint()"
        )


@assume_constant_result
def _needs_first_pass_callback(recorder: Recorder) -> bool:
    return recorder.before_first_pass is not None


@assume_constant_result
def _run_first_pass_callback(recorder: Recorder, /, *args: Any, **kwargs: Any) -> bool:
    if recorder.before_first_pass is not None:
        torch.compiler.disable(recorder.before_first_pass)(args, kwargs)  # type: ignore[no-untyped-call, unused-ignore]
        recorder.before_first_pass = None
    return True  # Dynamo expects a constant return value


# The helpers below use private APIs, because PyTorch does not expose these autograd states publicly.


def _is_in_backward_pass() -> bool:
    return not torch.compiler.is_compiling() and torch._C._current_graph_task_id() >= 0


@assume_constant_result
def _is_in_autograd_function() -> bool:
    """Detect an `autograd.Function` forward pass, which unlike `no_grad` also disables forward-mode AD."""
    is_fwd_grad_enabled = getattr(torch._C, "_is_fwd_grad_enabled", lambda: True)  # only an error message needs it
    return not (is_fwd_grad_enabled() or torch.is_grad_enabled() or torch.is_inference_mode_enabled())


def _has_saved_tensors_hooks() -> bool:
    return torch._C._autograd._top_saved_tensors_default_hooks(False) is not None
