"""The regularizer registry and base class, which handles layer selection and loss weighting.

A regularizer subclasses `Regularizer` and overrides two methods. `observe` receives a layer's activations during the
forward pass and returns whatever the loss needs. `losses` then turns these results into one scalar per layer.
"""

import contextlib
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.schema_base import Config
from gosgd.regularizers.data_flow import ForwardTrace, HookPoint, trace
from gosgd.regularizers.forward_pass import ForwardPass
from gosgd.regularizers.layer_batching import weighted_sum
from gosgd.regularizers.layer_selection import (
    Layers,
    adapter_aware_layers,
    at_least_float32,
    check_layers_called,
    device_and_dtype,
    layer_loss_weights,
    linear_layers,
    matches_pattern,
    named_layers,
    preactivation_layers,
    to_args_kwargs,
)
from gosgd.regularizers.module_hooks import ModuleHook
from gosgd.regularizers.placement import activated_layers, choose_hook_points, describe_hook_point, output_heads
from gosgd.regularizers.recorder import Observation, Recorder
from gosgd.utils.errors import UserError
from gosgd.utils.stored_selection import selects_by_order

RegularizedTensor = Literal["activation", "layer"]
_TRACE_BATCH_SIZE = 2
_FINITE_CHECK_INTERVAL = 50
"""On accelerators, check that the loss is finite only once per this many calls, because the check synchronizes."""
_PASS_LABELS_HINT = (
    "give a list with each pass's labels, or None for an unlabelled pass, as in regularizer([y, None]), or return that"
    " list from your task's regularizer_targets(batch)"
)


class RegularizerConfig(Config):
    """Options of every regularizer.

    Attributes:
        weight: coefficient of the regularizer in the loss.
        layers: names of modules, or patterns such as `features.*`; by default the regularizer selects them.
        at: which tensor to regularize. `activation`: the pre-activation, after any normalization or residual sum;
            `layer`: the layer's own output.
        layer_weights: per-layer coefficients by name or pattern, such as `{"head.*": 0.1}`; 1 for other layers.
    """

    earlier_values: ClassVar[Mapping[str, Any]] = {"at": "layer"}
    """Values to assume for options that did not exist yet when an older run was saved."""

    weight: float = Field(default=1e-4, ge=0)
    layers: list[str] | None = Field(default=None, min_length=1)
    layer_weights: dict[str, Annotated[float, Field(ge=0)]] = Field(default_factory=dict)
    at: RegularizedTensor = "activation"


class CustomRegularizer(Custom):
    """Options of a user-defined regularizer. `at` selects the tensor to regularize, and is always saved with a run."""

    earlier_values: ClassVar[Mapping[str, Any]] = RegularizerConfig.earlier_values

    at: RegularizedTensor = "activation"


REGULARIZERS: Registry[type[Regularizer]] = Registry("regularizer", custom=CustomRegularizer)
"""Regularizers by their names in the configuration."""
_default_init_args: ContextVar[tuple[Any, RegularizedTensor] | None] = ContextVar("defaults", default=None)


@contextlib.contextmanager
def default_arguments(example_inputs: Any, at: RegularizedTensor) -> Iterator[None]:
    """Within this context, `Regularizer.__init__` gets these arguments even if a subclass does not pass them on."""
    token = _default_init_args.set((example_inputs, at))
    try:
        yield
    finally:
        _default_init_args.reset(token)


class Regularizer(nn.Module):
    """A loss on the activations of a model's forward pass: `loss = criterion(model(x), y) + regularizer(y)`.

    If the model has run several times, the loss is the mean over the passes whose outputs can still be part of a loss.

    Args:
        model: the model to regularize. It gets forward hooks, and may be compiled before or afterwards.
        example_inputs: an input batch [N, ...], as a tensor, tuple or dictionary. It is traced in evaluation mode to
            find the activations and their shapes. By default, the first training batch is traced.
        options: options of the regularizer, such as `weight` and `layers`.

    Attributes:
        layers: regularized layers by name.

    Raises:
        UserError: an option is invalid, a layer pattern matches nothing, or the model has no suitable layer.
    """

    Options: ClassVar[type[RegularizerConfig]]
    needs_classes: ClassVar[bool] = False
    """Whether the loss needs class labels of shape [batch]. If False, the targets only determine the loss's device."""
    _is_built_in: ClassVar[bool] = False
    """If True, `observe` gets the raw activations. If False, it gets a safe copy: upcast to float32 and unpadded."""
    _keeps_layout: ClassVar[bool] = False
    """Whether the state has the traced shape of a sample, so that padded outputs must not be transposed."""

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        if "observe" in vars(cls):
            cls._is_built_in = vars(cls).get("_is_built_in", False)

    def __init__(self, model: nn.Module, *, example_inputs: Any = None, **options: Any) -> None:
        super().__init__()
        if (defaults := _default_init_args.get()) is not None:
            example_inputs = defaults[0] if example_inputs is None else example_inputs
            if defaults[1] != "activation":  # pass only a non-default `at`, so that a subclass's default still applies
                options.setdefault("at", defaults[1])
        self.options = self.Options.of(**options)
        self._calls = 0  # number of loss computations so far
        self._flow: ForwardTrace | None = None  # the activation function after each layer, found by tracing the model
        self._relative_length: Tensor | None = None  # mean sequence length of this micro-batch / of the global batch
        # Layout and padding mask of the tensor that is currently being passed to `observe`.
        self._has_units_last = False
        self._token_mask: Tensor | None = None
        self._handles: list[ModuleHook] = []
        self._pass = ForwardPass()  # the pass that `losses` is currently called for
        self._recorder = Recorder(model, self._observe_safely)
        needs_trace = self._follows or (self.options.layers is None and not selects_by_order())
        if needs_trace and example_inputs is not None:
            # The example may not run here, for instance if the model needs a GPU. Then trace the first training batch.
            with contextlib.suppress(Exception):
                self._flow = trace(model, *to_args_kwargs(example_inputs), _TRACE_BATCH_SIZE)
        try:
            self._choose_layers()
        except UserError:
            self._recorder.remove()
            raise
        if needs_trace and self._flow is None:
            self._recorder.before_first_pass = self._trace_first_batch
            self._recorder.needs_whole_model = self._follows

    # ---- Layer selection

    @property
    def _follows(self) -> bool:
        """Whether to regularize the input of the next activation function instead of the layer's direct output."""
        return self.options.at == "activation"

    @property
    def _observed_flow(self) -> ForwardTrace | None:
        """The trace, if it has been made and may replace the order in which the model declares its layers."""
        return None if selects_by_order() else self._flow

    def find(self, model: nn.Module) -> Layers:
        """Select the layers in the `layers` option, or by default every layer followed by an activation function.

        With `at="layer"`, or before the model has been traced, the default is all layers except the output heads.
        """
        find_candidates = adapter_aware_layers if self._follows else linear_layers
        if self.options.layers is not None:
            return named_layers(model, self.options.layers, find_candidates)
        heads = None if (flow := self._observed_flow) is None else output_heads(model, flow)
        if not self._follows or self._flow is None:
            return preactivation_layers(model, find_candidates, heads)
        if default_layers := activated_layers(model, self._flow):
            return default_layers
        layers = preactivation_layers(model, find_candidates, heads)
        self._recorder.warn_once(
            "%s has found no activation function after any layer of %s, so it regularizes all layers before the"
            " classifier; select modules with the option `layers`",
            *(type(self).__name__, type(model).__name__),
        )
        return layers

    def _choose_layers(self) -> None:
        model, flow = self._recorder.model, self._flow or {}
        self.layers: Layers = self.find(model)
        self._places = {name: choose_hook_points(flow[name], self._follows) for name in self.layers if name in flow}
        other_layers: Layers = {}
        if self._follows and flow and self.options.layers is None:
            other_layers = {
                name: layer for name, layer in adapter_aware_layers(model).items() if name not in self.layers
            }
        self._factors = layer_loss_weights([*self.layers, *other_layers], self.options.layer_weights)
        for pattern in self.options.layer_weights:
            if not any(matches_pattern(name, pattern) for name in self.layers):
                self._recorder.warn_once(
                    "layer_weights: %r matches only layers that are not regularized, so it has no effect", pattern
                )
        untraced_layers = {name: layer for name, layer in other_layers.items() if name not in flow}
        self._recorder.watch(self.layers, self._places, untraced_layers, includes_frozen=self._follows)

    def _trace_first_batch(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        # `at: layer` is also the way out for a model that cannot be traced.
        with contextlib.nullcontext() if self._follows else contextlib.suppress(Exception):
            self._flow = trace(self._recorder.model, args, kwargs)
        self._choose_layers()

    def _require_shapes(self, example_inputs: Any) -> None:
        """Trace the model if necessary, so that the output shape of every selected layer is known.

        Raises:
            UserError: `example_inputs` is missing, or its forward pass skips a selected layer.
        """
        if self._flow is None:
            if example_inputs is None:
                raise UserError(
                    "got no example_inputs, expected a batch, which is needed to infer the output shapes of"
                    f" {', '.join(self.layers)}; pass example_inputs=x, where x is the input of any training batch"
                )
            self._flow = trace(self._recorder.model, *to_args_kwargs(example_inputs))
            self._choose_layers()
        check_layers_called([name for name in self.layers if name not in self._places])

    def _places_of(self, layer: str) -> list[HookPoint]:
        """Return where in the forward pass the activations of `layer` are captured, one entry per captured call."""
        return [point for point in self._places.get(layer, ()) if point is not None]

    def describe_layers(self) -> dict[str, str]:
        """Return a human-readable description of the regularized tensor of each layer."""
        fallback = "its own output" if self._recorder.before_first_pass is None else "decided in the first step"
        descriptions = {}
        for name in self.layers:
            texts = [describe_hook_point(self._recorder.model, name, point) for point in self._places_of(name)]
            descriptions[name] = "; ".join(dict.fromkeys(texts)) or fallback
        return descriptions

    # ---- Recording activations and computing losses

    def average_passes(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which all training passes with gradients count, also if their output is discarded.

        The next call of the regularizer, inside the context or after it, returns the mean of their penalties and
        updates the moving averages once. Passes from before the context are discarded.
        """
        return self._recorder.keep_passes()

    def count_only_last_pass(self) -> None:
        """Leave out the earlier passes, except inside `average_passes`, to resume a run of gosgd 0.12 or older."""
        self._recorder.only_last_pass = True

    def mask_only_features_last(self) -> None:
        """Include the padding in 1D convolutions and in REVE's pooling, to resume a run of gosgd 0.12 or older."""
        self._recorder.masks_all_layouts = False

    def set_mask(self, mask: Tensor, relative_length: Tensor | None = None) -> None:
        """Set the padding mask for the next forward pass. Not needed if the model is called with an `attention_mask`.

        Args:
            mask: [batch, seq], true for tokens and false for padding.
            relative_length: the mean sequence length of this micro-batch divided by that of the global batch. Losses
                that average over tokens are multiplied by it, so that all tokens of the global batch count equally.
        """
        self._recorder.padding.given, self._relative_length = mask != 0, relative_length

    @property
    def has_seen_mask(self) -> bool:
        """Whether the model has been called with an `attention_mask`."""
        return self._recorder.padding.has_seen_mask

    def _observe_safely(self, observation: Observation) -> Any:
        if not (self._is_built_in and self._keeps_layout):
            observation = observation.with_units_last()
        layer, inputs, output, self._has_units_last, mask = observation
        self._token_mask = mask if self._is_built_in else None
        if not self._is_built_in:
            output = self._own_copy(output, mask)
            if type(self).observe is not Regularizer.observe:
                inputs = tuple(self._own_copy(x, mask) if isinstance(x, Tensor) else x for x in inputs)
        return self.observe(layer, inputs, output)

    def _own_copy(self, tensor: Tensor, mask: Tensor | None) -> Tensor:
        if mask is not None and tensor.shape[:2] == mask.shape:
            return at_least_float32(self._recorder.padding.select_tokens(tensor, mask))
        return at_least_float32(tensor, copy=True)

    def scale(self, layer: str, output: Tensor, terms: int = 1) -> float:
        """Return the factor to fold into a gradient that is precomputed in the forward pass.

        This is normally the layer's loss coefficient (1 if that is 0), which saves a multiplication during backward.

        Args:
            output: output of the layer, whose dtype is also the gradient's.
            terms: number of elements that the loss averages. For float16 this is the factor, to prevent underflow.
        """
        if output.dtype == torch.float16:
            return float(terms)
        return self.options.weight * self._factors[layer] or 1.0

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Any:
        """Extract the data that `losses` needs from a layer's activations. Runs once per layer call, without autocast.

        The tensors are float32 or float64 copies. For padded sequences, they are [tokens, features] without padding.

        Args:
            layer: name of the layer.
            inputs: inputs of the call.
            output: input of the activation function that follows the layer or, with `at="layer"`, the layer's output.
        """
        return output

    @abstractmethod
    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return the unweighted scalar loss of each layer that was called. Runs once per forward pass.

        Args:
            seen: maps a layer name to the values that `observe` returned, one per call of that layer.
            targets: labels, shape [batch].
        """

    def update(self) -> None:
        """Hook for updating moving averages with the last batch, called once after the `losses` of all its passes.

        It is skipped if the loss is found to be NaN or infinite, which is checked at every step only on the CPU.
        """

    def _begin_batch(self) -> None:
        """Hook for dropping what `losses` has saved for an `update` that was then skipped."""

    # ---- Gradient accumulation over micro-batches and workers

    @property
    def smallest_batch(self) -> int:
        """Minimum batch size for which the loss is defined."""
        return 1

    @property
    def _is_mean_over_tokens(self) -> bool:
        """Whether a micro-batch's loss is weighted in proportion to its size, as a mean loss is."""
        return self.share_of(0, 1.0) == 2 * self.share_of(0, 0.5)

    def share_of(self, start: int, fraction: float) -> float:
        """Return the weight of a micro-batch's loss in the global batch. By default the loss is a mean over samples.

        Args:
            start: index of the first sample of the micro-batch.
            fraction: size of the micro-batch relative to the global batch.
        """
        return fraction

    def collect_over_passes(self) -> list[Tensor]:
        """Prepare for gradient accumulation, and return the tensors in which micro-batches sum their statistics.

        The caller zeroes these tensors before each global batch, all-reduces them afterwards, and then calls
        `end_passes` to update the moving averages once. By default there are no statistics.
        """
        return []

    def end_passes(self) -> None:
        """Hook called on every worker between gradient accumulation and the optimizer step, even if it had no data."""

    def forward(self, targets: Tensor | Sequence[Tensor | None] | None) -> Tensor:
        """Return the weighted loss of the recorded forward passes and release their activations.

        If the model has run only in evaluation mode or without gradients, the loss is 0, and moving averages are not
        updated.

        Args:
            targets: labels, shape [batch], or a list with the labels of each pass. An entry of None marks an
                unlabelled pass, which regularizers that use labels leave out. The others also accept None itself.

        Raises:
            UserError: the model has not run since the last call, or the labels do not match the passes.
        """
        passes = self._recorder.collect()
        length_scale, self._relative_length = self._relative_length, None
        model = self._recorder.model
        device = targets.device if isinstance(targets, Tensor) else device_and_dtype(model, model)[0]
        labelled_passes = self._pair_with_targets(passes, targets, device) if passes else []
        if not any(record.seen for record, _ in labelled_passes):
            return torch.zeros((), device=device)
        self._begin_batch()
        with torch.autocast(device.type, enabled=False):
            pass_losses = [self._pass_losses(record, labels, length_scale) for record, labels in labelled_passes]
            losses = [item for layer_losses in pass_losses for item in layer_losses.items()]
            total_loss = weighted_sum([loss for _, loss in losses], [self._factors[name] for name, _ in losses])
            if self._finite(losses, total_loss) and self.training:
                self.update()
            penalty = self.options.weight / len(labelled_passes) * total_loss
        if not torch.compiler.is_compiling() and penalty.requires_grad and any(one.has_deferred for one in passes):
            penalty.register_hook(self._recorder.ignore_recomputation)  # type: ignore[no-untyped-call, unused-ignore]
        return penalty

    @property
    def _uses_labels(self) -> bool:
        return self.needs_classes

    def _pair_with_targets(
        self, passes: list[ForwardPass], targets: Any, device: torch.device
    ) -> list[tuple[ForwardPass, Tensor]]:
        """Return the passes that count, each with its labels."""
        is_per_pass = isinstance(targets, (list, tuple))
        if is_per_pass and len(targets) != len(passes):
            raise UserError(
                f"got labels for {len(targets)} forward passes, expected {len(passes)}; give one entry for each"
                " training pass with gradients whose output is in use"
            )
        pairs = list(zip(passes, targets if is_per_pass else [targets] * len(passes), strict=True))
        if not self._uses_labels:
            return [(record, torch.empty(0, device=device) if labels is None else labels) for record, labels in pairs]
        if targets is None:
            raise UserError(f"{type(self).__name__} got None as targets, expected the class of each sample")
        if len(passes) > 1 and not is_per_pass and not passes[0].is_declared:
            raise UserError(
                f"{type(self).__name__} got one tensor of labels for {len(passes)} forward passes, expected to be told"
                f" which passes they belong to; {_PASS_LABELS_HINT}"
            )
        pairs = [(record, labels) for record, labels in pairs if labels is not None]
        if self._is_built_in or len(passes) > 1:  # a custom regularizer may have its own layout for a single pass
            for record, labels in pairs:
                if record.batch_sizes and len(labels) not in record.batch_sizes:
                    raise UserError(
                        f"{type(self).__name__} got {len(labels)} labels for a forward pass with"
                        f" {record.batch_sizes[0]} samples, expected a label for each sample; {_PASS_LABELS_HINT}"
                    )
        if len(passes) > 1 and not is_per_pass:
            self._recorder.warn_once(
                "%s uses the same labels for all %d forward passes, which is only correct for views of the same"
                " samples; %s",
                *(type(self).__name__, len(passes), _PASS_LABELS_HINT),
            )
        return pairs

    def _pass_losses(self, record: ForwardPass, targets: Tensor, length_scale: Tensor | None) -> dict[str, Tensor]:
        self._pass = record
        losses = self.losses(record.seen, targets) if record.seen else {}
        self._pass = ForwardPass()
        if length_scale is None or not self._is_mean_over_tokens:
            return losses
        return {name: loss * length_scale if name in record.masked else loss for name, loss in losses.items()}

    def _finite(self, layer_losses: list[tuple[str, Tensor]], total: Tensor) -> bool:
        """Return False, and warn once, if the loss is NaN or infinite. On a GPU, most calls skip the check."""
        self._calls += 1
        if torch.compiler.is_compiling() or (total.device.type != "cpu" and self._calls % _FINITE_CHECK_INTERVAL != 1):
            return True
        is_finite = bool(total.isfinite())
        if not is_finite:
            self._recorder.warn_once(
                "activations of layer %r are NaN, infinite or too large for %s; lower the learning rate or clip"
                " gradients",
                next((name for name, loss in layer_losses if not loss.isfinite()), "?"),
                type(self).__name__,
            )
        return is_finite

    def warn_of_unused_layers(self) -> None:
        """Log a warning if a selected layer has never been regularized. This also happens after 50 batches."""
        self._recorder.warn_of_unused_layers()

    def remove(self) -> None:
        """Remove the hooks from the model."""
        self.warn_of_unused_layers()
        for handle in self._handles:
            handle.remove()
        self._recorder.remove()
