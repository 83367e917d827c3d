"""Regularizer on the mutual information of a layer with the input or the label (Jonsson et al. 2020).

A critic network, trained together with the model, estimates it (MINE, Belghazi et al. 2018).
"""

from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.layer_selection import Layers, attribute_name, device_and_dtype, probe
from gosgd.regularizers.module_hooks import ModuleHook
from gosgd.regularizers.mutual_information_critic import Critic, CriticTrainer, donsker_varadhan, split_joint_marginal
from gosgd.regularizers.padding import broadcastable_mask
from gosgd.regularizers.placement import last_called
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import rename_for

MAX_INPUT_RESOLUTION = 32
"""Input images are average-pooled to at most this height and width before mutual information is estimated."""


class MutualInformationConfig(RegularizerConfig):
    """Options of `mutual_information`.

    Attributes:
        layers: by default the last layer before the classifier.
        toward: `input` adds I(X; T) to the loss, which compresses the representation T; `label` subtracts I(T; Y).
        variance: variance of the Gaussian noise on T; without noise I(X; T) would be infinite.
        side: larger feature maps are average-pooled to this side length for the critic network.
        hidden: units of the critic's hidden layers.
        rank: dimension of the critic's embeddings.
        critic_lr: learning rate of the critic's Adam.
        critic_steps: critic optimizer steps per batch.
        rate: update rate of the moving average in the critic's gradient.
        exchange_critic: exchange the critic's parameters between workers like those of the model.
    """

    name: Literal["mutual_information"] = "mutual_information"
    toward: Literal["input", "label"] = "input"
    variance: float = Field(default=0.1, gt=0)
    side: int = Field(default=4, ge=1)
    hidden: int = Field(default=64, ge=1)
    rank: int = Field(default=16, ge=1)
    critic_lr: float = Field(default=1e-3, gt=0)
    critic_steps: int = Field(default=1, ge=1)
    rate: float = Field(default=0.01, gt=0, lt=1)
    exchange_critic: bool = False


def flatten_for_critic(batch: Tensor, side: int) -> Tensor:
    """Flatten each sample to a float32 or float64 vector, first average-pooling feature maps larger than `side`."""
    x = batch if batch.dtype == torch.float64 else batch.float()
    if x.dim() == 4:
        x = functional.adaptive_avg_pool2d(x, (min(side, x.shape[2]), min(side, x.shape[3])))
    return x.flatten(1)


@REGULARIZERS.register(MutualInformationConfig)
class MutualInformation(Regularizer):
    """Minimizes a layer's mutual information with the input, or maximizes its mutual information with the label.

    A small critic network per layer estimates it from noisy activations, using the Donsker-Varadhan bound. After the
    loss of a batch is computed, the critics are trained on the detached activations with their own optimizer.

    Raises:
        UserError: `example_inputs` is missing, or the model has more than one input tensor.
    """

    Options = MutualInformationConfig
    needs_classes = True
    options: MutualInformationConfig
    _is_built_in = True
    _keeps_layout = True

    def __init__(self, model: nn.Module, *, example_inputs: Tensor | None = None, **options: Any) -> None:
        super().__init__(model, example_inputs=example_inputs, **options)
        self._require_shapes(example_inputs)
        if not isinstance(example_inputs, Tensor):
            raise UserError(
                "mutual_information: got a model with several inputs, expected a model with a single input tensor"
            )
        ((x, logits),) = probe(model, {"": model}, example_inputs)[""]
        self._classes = logits.shape[1]
        x_dim = (
            flatten_for_critic(x, MAX_INPUT_RESOLUTION).shape[1] if self.options.toward == "input" else self._classes
        )
        critics: dict[str, Critic] = {}
        self._trainers: dict[str, CriticTrainer] = {}
        for name, layer in self.layers.items():
            device, dtype = device_and_dtype(layer, model)
            with torch.random.fork_rng(devices=[]), torch.device("cpu"):
                torch.default_generator.manual_seed(0)  # the initial critic is the same in all workers
                feature_dim = flatten_for_critic(
                    torch.zeros(1, *self._places_of(name)[0].shape[1:], device="cpu"), self.options.side
                ).shape[1]
                critics[name] = Critic(x_dim, feature_dim, self.options.hidden, self.options.rank).to(device, dtype)
            self._trainers[name] = CriticTrainer(critics[name], self.options.rate, self.options.critic_lr)
        if self.options.exchange_critic:
            # Store the critics' weights as buffers, so that DDP and the model's optimizer do not try to train them.
            critic_modules = nn.ModuleDict({attribute_name(name): critic for name, critic in critics.items()})
            for name, parameter in critic_modules.named_parameters():
                self.register_buffer(attribute_name(name), parameter)
        self._pairs: dict[str, list[tuple[Tensor, Tensor]]] = {}  # (input or label, features) to train the critics on
        self.estimates: dict[str, Tensor] = {}  # latest mutual information estimate per layer
        self._handles.append(ModuleHook(model, self._keep_input, before=True, with_kwargs=True))

    @property
    def smallest_batch(self) -> int:
        """The critic needs at least two samples to form negative pairs."""
        return 2

    def find(self, model: nn.Module) -> Layers:
        """Select the layers in the `layers` option, or by default the last layer before the classifier."""
        layers = super().find(model)
        if self.options.layers is not None:
            return layers
        last_name = last_called(layers, self._observed_flow or {}) or next(reversed(layers))
        return {last_name: layers[last_name]}

    @property
    def _uses_labels(self) -> bool:
        return self.options.toward == "label"

    def _keep_input(self, args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> None:
        if torch.is_grad_enabled() and self._recorder.model.training:
            self._recorder.current.model_input = [*args, *kwargs.values()][0].detach()

    def _begin_batch(self) -> None:
        self._pairs = {}

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """Return the flattened activations plus Gaussian noise, shape [batch, features]."""
        if self._token_mask is not None:
            output = torch.where(broadcastable_mask(self._token_mask, output), output, 0.0)
        features = flatten_for_critic(output.clone(), self.options.side)  # later layers may change `output` in place
        noise_std: float = self.options.variance**0.5
        return features + noise_std * torch.randn_like(features)

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return each layer's mutual information estimate, negated if it is to be maximized (`toward="label"`).

        Raises:
            UserError: the batch has only one sample, or the model's input is needed but unknown.
        """
        if any(len(t) < 2 for calls in seen.values() for t in calls):
            raise UserError(
                "got a batch of 1 sample, expected at least 2, because the mutual information estimator compares the"
                " samples of a batch with each other"
            )
        sign = 1.0
        if self.options.toward == "label":
            x, sign = functional.one_hot(targets, self._classes), -1.0
        elif self._pass.model_input is None:
            raise UserError(
                "mutual_information needs the model's input, but only its submodules or its `forward` method were"
                " called; call the model itself, as in model(x)"
            )
        else:
            x = flatten_for_critic(self._pass.model_input, MAX_INPUT_RESOLUTION)
        layer_losses: dict[str, Tensor] = {}
        for name, calls in seen.items():
            bounds = [self._information_bound(name, x.to(t.dtype), t) for t in calls]
            self._pairs.setdefault(name, []).extend((x.to(t.dtype), t.detach()) for t in calls)
            bound = torch.stack(bounds).mean()
            self.estimates[name] = bound.detach()
            layer_losses[name] = sign * bound
        return layer_losses

    def _information_bound(self, name: str, x: Tensor, t: Tensor) -> Tensor:
        critic = self._trainers[name].critic
        # Clone the parameters, because the critic is updated in place before the model's backward pass.
        frozen_params = {key: parameter.detach().clone() for key, parameter in critic.named_parameters()}
        scores: Tensor = functional_call(critic, frozen_params, (x, t))
        return donsker_varadhan(*split_joint_marginal(scores))

    def update(self) -> None:
        """Train the critic networks, which estimate the mutual information, on the last batch's activations."""
        pairs, self._pairs = self._pairs, {}
        for name, calls in pairs.items():
            for x, t in calls:
                for _ in range(self.options.critic_steps):
                    self._trainers[name].step(x, t)

    def get_extra_state(self) -> dict[str, Any]:
        return {name: trainer.state_dict() for name, trainer in self._trainers.items()}

    def set_extra_state(self, state: dict[str, Any]) -> None:
        state = rename_for(self._trainers, state)
        for name, trainer in self._trainers.items():
            trainer.load_state_dict(state[name])
