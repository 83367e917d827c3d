"""The REVE regularizer (Blot's thesis, chapter 5), which minimizes an upper bound on the entropies H(Z) + H(C | Z).

C is the class label, and Z is the classifier's input projected onto the row space of the classifier's weight matrix.
"""

from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.densities import VARIANCE_FLOOR, log_density
from gosgd.regularizers.layer_selection import (
    Layers,
    adapter_aware_layers,
    at_least_float32,
    extract_tensor,
    is_head,
    linear_layers,
    named_layers,
)
from gosgd.regularizers.module_hooks import ModuleHook
from gosgd.regularizers.placement import last_called
from gosgd.regularizers.row_space import FactoredLinear, row_space
from gosgd.utils.errors import UserError

PER_TOKEN_TARGETS_MESSAGE = (
    "REVE needs one class for each sample. A language model has one for each token, and more classes than dimensions:"
    " its classifier uses the whole representation, so there is no part Z to single out, and each draw of noise would"
    " need all logits again. Use shade or vcl"
)


def max_plus_min(scores: Tensor, mask: Tensor | None = None) -> Tensor:
    """Pool class scores over spatial positions by adding their maximum and minimum (WELDON pooling).

    Args:
        scores: [..., positions, classes].
        mask: [..., positions]; False marks padding.
    """
    if mask is not None:  # repeat a token's scores in place of the padding, which changes neither extreme
        is_token = mask.expand(scores.shape[:-1])[..., None]
        scores = torch.where(is_token, scores, scores.take_along_dim(is_token.int().argmax(-2, keepdim=True), -2))
    return scores.amax(-2) + scores.amin(-2)


def reve_loss_from_samples(
    z: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    targets: Tensor,
    *,
    mixture: bool = True,
    floor: float = VARIANCE_FLOOR,
    pooling: Literal["none", "max_plus_min", "mean"] = "none",
    mask: Tensor | None = None,
) -> Tensor:
    """Return the REVE loss of noisy features z: cross-entropy plus an entropy estimate (Blot's thesis, eq. 5.13).

    The cross-entropy uses logits recomputed from z. The entropy estimate is the mean of −log q(z), where the density q
    is fitted to each feature separately, with spatial positions counted as samples.

    Args:
        z: [S noise draws, K samples, D features], or [S, K, positions, D] with pooling.
        weight, bias: the classifier's parameters, [classes, D] and [classes].
        targets: class labels, [K].
        pooling: how the model pools its logits over positions.
        mask: [K, positions]; False marks padding, which is left out of the pooling and the density.
    """
    logits = functional.linear(z, weight, bias)
    if pooling == "max_plus_min":
        logits = max_plus_min(logits, mask)
    elif pooling == "mean" and mask is not None:
        logits = torch.where(mask[..., None], logits, 0.0).sum(-2) / mask.sum(-1, keepdim=True).clamp_min(1)
    elif pooling == "mean":
        logits = logits.mean(-2)
    labels = targets.expand(len(z), -1).flatten()
    classification_loss = functional.cross_entropy(logits.flatten(0, 1), labels)
    samples = (z if mask is None else z[:, mask]).flatten(0, -2)
    return classification_loss - log_density(samples, mixture, floor).sum() / len(samples)


def reve_loss(
    h: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    targets: Tensor,
    noise: Tensor,
    *,
    variable: Literal["z", "y"] = "z",
    mixture: bool = True,
    floor: float = VARIANCE_FLOOR,
) -> Tensor:
    """Add noise to the classifier's input, and return the unweighted REVE loss (Blot's thesis, eq. 5.13).

    Args:
        h: input of the classifier, [batch, features].
        weight, bias: parameters of the classifier, [classes, features] and [classes].
        targets: class labels, [batch].
        noise: Gaussian noise to add to `h`, [draws, batch, features].
        variable: `z` projects the noisy features onto the row space of the detached `weight`; `y` uses them as is.
        mixture: whether to model each feature with a mixture of two Gaussians instead of a single Gaussian.
        floor: minimum variance of a fitted Gaussian.
    """
    y = h + noise
    if variable == "z":
        basis = row_space(weight.detach())
        y = (y @ basis) @ basis.mT
    return reve_loss_from_samples(y, weight, bias, targets, mixture=mixture, floor=floor)


class ReveConfig(RegularizerConfig):
    """Options of `reve`, which limits the entropy of the features that the classifier uses.

    Attributes:
        layers: name of the classifier, if it is not the linear layer or 1×1 convolution that runs last.
        at: has no effect, because REVE takes the input of the classifier.
        variance: variance σ² of the noise on the representation.
        draws: number of noise samples per input; S in the thesis.
        variable: `z`, the part of the representation that the classifier uses, or `y`, the whole representation.
        density: density of each coordinate: a `mixture` of two Gaussians, or a single `gaussian`.
        refresh: batches between two decompositions of the classifier's weights.
        pooling: pooling of the classifier's scores over positions or tokens, as in the model.
        variance_floor: smallest variance of a fitted Gaussian.
    """

    name: Literal["reve"] = "reve"
    variance: float = Field(default=0.01, ge=0)
    draws: int = Field(default=12, ge=1)
    variable: Literal["z", "y"] = "z"
    density: Literal["mixture", "gaussian"] = "mixture"
    refresh: int = Field(default=1, ge=1)
    pooling: Literal["max_plus_min", "mean"] = "max_plus_min"
    variance_floor: float = Field(default=VARIANCE_FLOOR, gt=0)


class _PerTokenLogits(NamedTuple):
    """The input and output of a classification head that computes logits for every token of a sequence."""

    h: Tensor  # classifier input, [batch, seq, features]
    scores: Tensor  # logits, [batch, seq, classes]
    mask: Tensor | None  # [batch, seq]; False marks padding


@REGULARIZERS.register(ReveConfig)
class Reve(Regularizer):
    """Penalizes the entropy of the features that the classifier uses (REVE; Blot's thesis, eq. 5.13).

    The features are projected onto the row space of the classifier's weights. This needs a matrix decomposition, unless
    the classifier is a `FactoredLinear`, which stores its weights in SVD form.
    """

    Options = ReveConfig
    needs_classes = True
    options: ReveConfig
    _is_built_in = True

    def __init__(self, model: nn.Module, *, example_inputs: Any = None, **options: Any) -> None:
        super().__init__(model, example_inputs=example_inputs, **options)
        (self._name,) = self.layers  # name of the classifier layer
        self._recorder.before_first_pass = None  # `losses` checks the order of the calls without an extra pass
        self._batches = 0
        self._order_hooks: list[ModuleHook] = []  # used to verify that the classifier is called last
        if self.options.layers is None:
            self._order_hooks = [
                ModuleHook(layer, partial(self._keep_last_layer, layer)) for layer in linear_layers(model).values()
            ]
            self._handles += self._order_hooks
        # Basis of the row space of the classifier's weights. It is not a buffer, because workers average their buffers.
        self._basis: Tensor | None = None
        self._selects_token: bool | None = None  # True if the model classifies a sequence by a single token's logits
        self._handles.append(ModuleHook(model, self._keep_logits, prepend=True))  # runs before the pass ends

    @property
    def _follows(self) -> bool:
        return False

    @property
    def _is_mean_over_tokens(self) -> bool:
        return False  # the loss is a mean over sequences, regardless of their lengths

    def describe_layers(self) -> dict[str, str]:
        return {self._name: "its input"}

    def _keep_logits(self, inputs: Any, result: Any) -> None:
        logits = extract_tensor(result)
        self._recorder.current.logits = logits.detach() if logits is not None and logits.dim() == 2 else None

    @property
    def smallest_batch(self) -> int:
        """REVE estimates each feature's variance within a micro-batch, which needs at least two samples."""
        return 2

    def find(self, model: nn.Module) -> Layers:
        """Return the classification head: the layer named in the `layers` option, or else the last one of the trace.

        Raises:
            UserError: the model has no linear layer, or the options contain several layers.
        """
        has_layers_option = self.options.layers is not None
        layers = named_layers(model, self.options.layers or []) if has_layers_option else linear_layers(model)
        name = last_called(layers, self._observed_flow or {}) or next(reversed(layers), None)
        if name is None or not is_head(layers[name]) or getattr(layers[name], "groups", 1) != 1:
            description = "no linear layer" if name is None else f"{name!r} ({type(layers[name]).__name__})"
            raise UserError(
                f"got {description} at the end of {type(model).__name__}, expected a linear layer or a 1x1 convolution"
                " that returns the logits; select that layer for REVE with layers: [NAME]"
            )
        if has_layers_option and len(layers) > 1:
            raise UserError(
                f"REVE applies to a single layer, but got layers {', '.join(layers)}; name only the layer that returns"
                " the logits"
            )
        if name not in adapter_aware_layers(model) or hasattr(layers[name], "base_layer"):
            raise UserError(
                f"REVE needs a classifier with a single weight matrix, but {name!r} has an adapter; add that layer to"
                " modules_to_save to fine-tune it fully"
            )
        return {name: layers[name]}

    def _keep_last_layer(self, layer: nn.Module, inputs: Any, output: Any) -> None:
        if torch.is_grad_enabled():
            self._recorder.current.last_layer = layer

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor | _PerTokenLogits:
        """Return the classifier's input, [batch, features] or [batch, positions, features]."""
        features = at_least_float32(inputs[0])
        if not isinstance(self.layers[layer], nn.Linear) and self._token_mask is None:
            return features.flatten(2).mT
        if features.dim() == 3:
            return _PerTokenLogits(features, output.detach(), self._token_mask)
        return features.flatten(1, -2) if features.dim() > 2 else features

    def _classifier_input(self, observation: Tensor | _PerTokenLogits) -> tuple[Tensor, Tensor | None]:
        """Return the classifier's input and its mask, or only the token whose logits the model returned, if any.

        GPT-2 and Llama sequence classifiers compute logits for all tokens, but return only the last token's logits.
        """
        if isinstance(observation, Tensor):
            return observation, None
        h, token_logits, mask = observation
        if (logits := self._pass.logits) is not None and logits.shape == token_logits[:, 0].shape:
            matches = (token_logits == logits[:, None]).all(2)
            if self._selects_token is None and token_logits.isfinite().all() and not matches.all():
                self._selects_token = bool(matches.any(1).all())  # cached, because `bool()` forces a GPU sync
            if self._selects_token is not False:
                # In half precision, several positions may have equal logits. Take the last one that is not padding.
                priority = torch.arange(1, h.shape[1] + 1, device=h.device) + (0 if mask is None else h.shape[1] * mask)
                return h.take_along_dim((matches * priority).argmax(1)[:, None, None], dim=1).squeeze(1), None
        return h, mask if self._recorder.masks_all_layouts else None

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return the REVE loss, keyed by the classifier's name. If the classifier ran several times, use the mean.

        Raises:
            UserError: another layer was called after the classifier, or there is a target for each token.
        """
        if targets.numel() != len(targets):
            raise UserError(
                f"got targets of shape {list(targets.shape)}, expected [{len(targets)}]: {PER_TOKEN_TARGETS_MESSAGE}"
            )
        if self._order_hooks and (last := self._pass.last_layer) is not None and last is not self.layers[self._name]:
            last_name = next(name for name, module in self._recorder.model.named_modules() if module is last)
            raise UserError(
                f"cannot identify the classifier: layer {last_name!r} is called after {self._name!r}, which"
                " was assumed to be the last; name the layer that returns the logits with layers: [NAME]"
            )
        for handle in self._order_hooks:  # the classifier is confirmed to run last, so stop tracking the call order
            handle.remove()
        self._order_hooks = []
        call_losses = [self._loss(*self._classifier_input(call), targets.flatten()) for call in seen[self._name]]
        return {self._name: torch.stack(call_losses).mean()}

    def _loss(self, h: Tensor, mask: Tensor | None, targets: Tensor) -> Tensor:
        options, head = self.options, self.layers[self._name]
        weight, bias = _weight_and_bias(head)
        noise_std = options.variance**0.5
        if options.variable == "y":
            z = h + noise_std * torch.randn(options.draws, *h.shape, dtype=h.dtype, device=h.device)
        else:
            # Sampling in the row space is equivalent to projecting full noise, but needs fewer random numbers.
            basis = self._row_space(head).to(h)
            coordinates = h @ basis
            noise = torch.randn(options.draws, *coordinates.shape, dtype=h.dtype, device=h.device)
            z = (coordinates + noise_std * noise) @ basis.mT
        return reve_loss_from_samples(
            z,
            weight.to(h.dtype),
            None if bias is None else bias.to(h.dtype),
            targets,
            mixture=options.density == "mixture",
            floor=options.variance_floor,
            pooling=options.pooling if h.dim() > 2 else "none",
            mask=mask,
        )

    def _row_space(self, head: nn.Module) -> Tensor:
        if isinstance(head, FactoredLinear):
            return head.right.detach()
        if self._basis is None or self._batches % self.options.refresh == 0:
            self._basis = row_space(_weight_and_bias(head)[0].detach())
        return self._basis

    def update(self) -> None:
        """Count batches, because the classifier's weights are decomposed only once every `refresh` batches."""
        self._batches += 1

    def get_extra_state(self) -> dict[str, Any]:
        return {"batches": self._batches, "basis": self._basis if self.options.refresh > 1 else None}

    def set_extra_state(self, state: dict[str, Any]) -> None:
        self._batches, self._basis = state["batches"], state["basis"]


def _weight_and_bias(head: nn.Module) -> tuple[Tensor, Tensor | None]:
    """Weights [C, D] and bias [C] of a linear layer or a 1×1 convolution."""
    assert isinstance(head, (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)), head
    return head.weight.flatten(1), head.bias
