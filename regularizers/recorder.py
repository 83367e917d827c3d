"""Records activations for a regularizer, with support for `torch.compile` and activation checkpointing."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from gosgd.regularizers.data_flow import HookPoint, tracing
from gosgd.regularizers.layer_hooks import HookPointsByLayer, LayerHooks, make_module_hook
from gosgd.regularizers.layer_selection import Layers, is_features_last
from gosgd.regularizers.padding import PaddingMaskTracker
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
Function = TypeVar("Function", bound=Callable[..., Any])


class Observation(NamedTuple):
    """The activations captured for one call of a layer."""

    layer: str
    inputs: tuple[Any, ...]
    output: Tensor
    has_units_last: bool  # whether `output` is [batch, ..., features] rather than [batch, channels, ...]
    mask: Tensor | None  # [batch, seq]; False marks padding


class Recorder:
    """Captures layer activations during training, and passes each to the `observe` callback exactly once.

    Under `torch.compile` or activation checkpointing, the callback is postponed until after the forward pass.

    Attributes:
        before_first_pass: one-time callback that gets the model's arguments before the first pass with gradients.
    """

    def __init__(self, model: nn.Module, observe: Callable[[Observation], Any]) -> None:
        self.model = model
        self.padding = PaddingMaskTracker(model)
        self.before_first_pass: Callable[[tuple[Any, ...], dict[str, Any]], None] | None = None
        self.masked: set[str] = set()  # layers that had a padding mask in the last forward pass
        self._observe = observe
        self._layers: Layers = {}
        self._untraced: Layers = {}  # layers that did not run on the example batch, and so are not regularized
        self._includes_frozen = False  # whether to also record layers that are in eval mode
        self._hooks = LayerHooks(model, {}, {}, self._wants, self._receive)
        self._seen: dict[str, list[Any]] = {}  # layer name -> what the `observe` callback returned in this pass
        self._deferred: list[Observation] = []  # activations from compiled or checkpointed code, for `collect`
        self._missed: dict[str, None] = {}  # layers to warn about: they ran on this batch but not on the example batch
        self._has_run = self._has_gradients = False
        self._warned: set[str] = set()  # warning messages that were already logged
        self._handles = [
            model.register_forward_pre_hook(make_module_hook(model, self._begin), prepend=True, with_kwargs=True),
            model.register_forward_hook(make_module_hook(model, self._end), always_call=True),
        ]

    def watch(self, layers: Layers, places: HookPointsByLayer, untraced: Layers, includes_frozen: bool) -> None:
        """Install hooks on `layers`, replacing the previous layer hooks.

        Args:
            untraced: layers that did not run on the example batch. If they run later, a warning says they are skipped.
            includes_frozen: whether to record layers that are in eval mode while the model is training.
        """
        self._hooks.remove()
        self._layers, self._untraced, self._includes_frozen = untraced | layers, untraced, includes_frozen
        self._hooks = LayerHooks(self.model, self._layers, places, self._wants, self._receive)

    def _begin(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if tracing.is_active:
            return
        if torch.is_grad_enabled() and _needs_first_pass_callback(self):
            _run_first_pass_callback(self, *args, **kwargs)
        self._clear()
        self._has_gradients = torch.is_grad_enabled()
        if self._hooks.functions_of_model is not None:
            self._hooks.functions_of_model.start()

    def _end(self, inputs: Any, output: Any) -> None:
        if self._hooks.functions_of_model is not None and not tracing.is_active:
            self._hooks.functions_of_model.stop()

    def _clear(self) -> None:
        self._seen, self._deferred, self._missed, self.masked, self._has_run = {}, [], {}, set(), False
        self._hooks.reset()

    def _wants(self, name: str) -> bool:
        if tracing.is_active:
            return False
        layer = self._layers[name]
        may_be_frozen = self._includes_frozen or isinstance(layer, nn.modules.batchnorm._BatchNorm)
        is_training = layer.training or (may_be_frozen and self.model.training)
        if not torch.compiler.is_compiling():
            if _is_in_backward_pass():
                return False
            if is_training and self._has_gradients and _is_in_autograd_function():
                raise UserError(
                    f"layer {name!r} runs under reentrant checkpointing, where a loss on its output would have no"
                    " gradient; pass use_reentrant=False to checkpoint()"
                )
        self._has_run = True
        if not (is_training and torch.is_grad_enabled()):
            return False
        if name in self._untraced:
            self._missed[name] = None
        return name not in self._untraced

    def _receive(self, name: str, inputs: tuple[Any, ...], output: Tensor, point: HookPoint | None) -> None:
        features_last = is_features_last(self._layers[name], output) if point is None else point.axis == -1
        # Under activation checkpointing, process the activations after the forward pass. The recomputation does not
        # run the regularizer, so running it here would make the two passes save different tensors.
        if torch.compiler.is_compiling() or self._deferred or _has_saved_tensors_hooks():
            self._deferred.append(Observation(name, inputs, output.clone(), features_last, self.padding.mask))
        else:
            self._record(Observation(name, inputs, output, features_last, self.padding.mask))

    def _record(self, observation: Observation) -> None:
        if not observation.output.numel():
            return  # a mixture-of-experts layer that received no samples
        # Disable torch function modes, so that the regularizer's own ReLU calls are not mistaken for the model's.
        with torch.autocast(observation.output.device.type, enabled=False), torch._C.DisableTorchFunction():
            observation = self._align_mask(observation)
            if observation.mask is not None:
                self.masked.add(observation.layer)
            self._seen.setdefault(observation.layer, []).append(self._observe(observation))

    def _align_mask(self, observation: Observation) -> Observation:
        layer, _, output, has_units_last, mask = observation
        if mask is None or (has_units_last and output.dim() > 2 and output.shape[:2] == mask.shape):
            return observation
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

    def collect(self) -> dict[str, list[Any]]:
        """Return and clear the data recorded for each layer in the last forward pass. It is empty in eval mode.

        Raises:
            UserError: the model has not run since the last call.
        """
        if not self._has_run:
            raise UserError(
                "the regularizer got no activations, expected a forward pass of the model in training mode before each"
                " call of the regularizer"
            )
        while self._deferred:
            self._record(self._deferred.pop(0))
        if missed_layers := [*self._missed, *self._hooks.unfinished()]:
            self.warn_once(
                "these layers are not regularized, because this batch and example_inputs do not take the same path"
                " through the model: %s; select modules with the options `layers` and `at: layer`",
                ", ".join(missed_layers),
            )
        if self._seen and self.before_first_pass is not None:
            self.warn_once(
                "submodules were called instead of the whole model, so the regularizer sees the output of each layer"
                " before any normalization that follows it; pass example_inputs, or at='layer'"
            )
        observations, masked_layers = self._seen, self.masked
        self._clear()
        self.padding.reset()
        self.masked = masked_layers
        return observations

    def warn_once(self, text: str, *arguments: object) -> None:
        if text not in self._warned:
            self._warned.add(text)
            _log.warning(text, *arguments)

    def remove(self) -> None:
        for handle in (*self._handles, *self.padding.handles):
            handle.remove()
        self._hooks.remove()
        self._clear()


def _assume_constant_result(function: Function) -> Function:
    """Let `torch.compile` call a function with real tensors, and leave it out of the graph.

    Equivalent to `torch.compiler.assume_constant_result`, but avoids importing Dynamo, which takes a second.
    """
    vars(function)["_dynamo_marked_constant"] = True
    return function


@_assume_constant_result
def _needs_first_pass_callback(recorder: Recorder) -> bool:
    return recorder.before_first_pass is not None


@_assume_constant_result
def _run_first_pass_callback(recorder: Recorder, /, *args: Any, **kwargs: Any) -> bool:
    if recorder.before_first_pass is not None:
        torch.compiler.disable(recorder.before_first_pass)(args, kwargs)  # type: ignore[no-untyped-call, unused-ignore]
        recorder.before_first_pass = None
    return True  # Dynamo expects a constant return value


# The helpers below use private APIs, because PyTorch does not expose these autograd states publicly.


def _is_in_backward_pass() -> bool:
    return torch._C._current_graph_task_id() >= 0


def _is_in_autograd_function() -> bool:
    """Detect an `autograd.Function` forward pass, which unlike `no_grad` also disables forward-mode AD."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_grad_enabled() or torch.is_inference_mode_enabled())


def _has_saved_tensors_hooks() -> bool:
    return torch._C._autograd._top_saved_tensors_default_hooks(False) is not None
