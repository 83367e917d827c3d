"""Registered and custom optimizers, with torch's fused kernels if possible.

A registered optimizer is a function `(config, groups) -> torch.optim.Optimizer`; the groups already have their weight
decay.
"""

import copy
import inspect
from collections.abc import Callable, Iterable
from typing import Any, Literal, Self

import torch
from pydantic import ValidationInfo, field_validator, model_validator
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW, Optimizer

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.schema_base import Config, Field
from gosgd.configs.user_components import import_callable, signature
from gosgd.gossip.weights.optimizer_state import keep_addresses
from gosgd.gossip.weights.sharded_replicas import is_sharded, shard_like
from gosgd.trainers.optim.fine_tuning_rate import LearningRateOption, fine_tuning_rate
from gosgd.trainers.optim.learning_rate_schedule import AnySchedule, ConstantConfig
from gosgd.trainers.optim.parameter_patterns import GroupOptions, assign_groups
from gosgd.utils.errors import InvalidKeyError, UserError, suggestion
from gosgd.utils.module_names import without_compile_wrappers
from gosgd.utils.patches import patch

ParamGroup = dict[str, Any]
_GLOBAL_ONLY_OPTIONS = ("name", "schedule", "groups", "include", "exclude")


class CustomOptimizer(Custom):
    """Config of a user-defined optimizer. The trainer handles the fields below; all others go to the constructor."""

    schedule: AnySchedule = Field(
        default=ConstantConfig(), description="learning rate schedule, which scales the optimizer's initial `lr`"
    )
    groups: Any = Field(
        default=None,
        description="parameter groups as for the built-in optimizers, unless the optimizer has such an argument itself",
    )

    def parse_pattern_groups(self) -> list[GroupOptions]:
        """Parse `groups` entries such as `{match: "head.*", lr: 0.01}`. Return [] if `groups` is a constructor arg."""
        entries = self.groups if isinstance(self.groups, list) else []
        has_patterns = all(isinstance(entry, dict) and isinstance(entry.get("match"), str) for entry in entries)
        return [GroupOptions(**entry) for entry in entries] if has_patterns and not self._has_groups_argument() else []

    def _has_groups_argument(self) -> bool:
        return "groups" in list(signature(import_callable("optimizer", self.path)).parameters)[1:]

    def options(self) -> dict[str, Any]:
        trainer_uses_groups = self.parse_pattern_groups() or (self.groups == [] and not self._has_groups_argument())
        return super().options() | ({} if self.groups is None or trainer_uses_groups else {"groups": self.groups})


OPTIMIZERS: Registry[Callable[[Any, list[ParamGroup]], Optimizer]] = Registry("optimizer", custom=CustomOptimizer)


class OptimizerConfig(Config):
    """Options of every optimizer.

    Args:
        lr: learning rate; the schedule multiplies it. `auto`, meant for Adam: 2e-5 for a pretrained model without
            batch normalization and LoRA, else 3e-4.
        weight_decay: weight decay coefficient.
        decay: parameters with weight decay: `all`, or only `weights`, which have two or more dimensions, unlike biases
            and the parameters of normalizations.
        schedule: learning rate schedule, see the section `optimizer.schedule`.
        groups: parameter groups with their own options, such as `[{match: "head.*", lr: 0.01}]`. The first matching
            glob pattern applies.
    """

    name: str
    lr: LearningRateOption = 0.1
    weight_decay: float = Field(0.0, ge=0)
    decay: Literal["all", "weights"] = "all"
    schedule: AnySchedule = ConstantConfig()
    groups: list[GroupOptions] = Field([])

    @model_validator(mode="after")
    def _check_groups(self) -> Self:
        for index, group in enumerate(self.groups):
            try:
                self.resolve_group_options(group)
            except UserError as error:
                raise InvalidKeyError(("groups", index), str(error)) from None
        return self

    def resolve_group_options(self, group: GroupOptions) -> ParamGroup:
        """Validate an `optimizer.groups` entry and convert it to torch parameter group options."""
        base_options = {name: value for name, value in self if name not in _GLOBAL_ONLY_OPTIONS}
        _check_option_names(group, base_options)
        if group.options().get("lr") == "auto":
            raise UserError(
                "lr: got auto, expected a number in a parameter group; omit lr to use the optimizer's learning rate"
            )
        merged = dict(self.of(**(base_options | group.options())))
        options = {name: merged[name] for name in ("weight_decay", "decay", *group.options())}
        if "beta1" in merged:
            options["betas"] = (options.pop("beta1", merged["beta1"]), options.pop("beta2", merged["beta2"]))
        return options

    def split(self, groups: list[ParamGroup], model: nn.Module) -> list[ParamGroup]:
        """Hook for optimizers such as Muon to regroup parameters by layer type. Returns `groups` by default."""
        return groups

    def connect(self, optimizer: Optimizer, model: nn.Module) -> None:
        """Hook for an optimizer that has been built for a model. Does nothing by default."""

    def role(self, optimizer: Optimizer, parameter: Tensor, saved_group: ParamGroup | None) -> ParamGroup:
        """Return the options that an unfrozen parameter gets by its role in the model, or had in a checkpoint."""
        return {}


def _check_option_names(group: GroupOptions, valid_names: Iterable[str], prefix: str = "") -> None:
    for name in group.options():
        if name not in valid_names:
            expected = f"one of {', '.join(valid_names)}{suggestion(name, valid_names)}"
            raise UserError(
                f"{prefix}{name}: got an option that this optimizer's parameter groups cannot have, expected {expected}"
            )


class SgdConfig(OptimizerConfig):
    """Uses `torch.optim.SGD`.

    Args:
        momentum: momentum factor.
        nesterov: whether to use Nesterov momentum; needs momentum above 0.
    """

    name: Literal["sgd"] = "sgd"
    momentum: float = Field(0.0, ge=0, lt=1)
    nesterov: bool = False

    @field_validator("nesterov")
    @classmethod
    def _check_nesterov_momentum(cls, nesterov: bool, info: ValidationInfo) -> bool:
        if nesterov and info.data.get("momentum") == 0:
            raise UserError(
                "Nesterov momentum needs momentum above 0, got momentum 0; set momentum to 0.9, for example"
            )
        return nesterov


class AdamConfig(OptimizerConfig):
    """Uses `torch.optim.Adam`, which adds the weight decay to the gradient.

    Args:
        beta1: decay of the moving average of the gradient.
        beta2: decay of the moving average of the squared gradient.
        eps: term added to the denominator for numerical stability.
    """

    name: Literal["adam"] = "adam"
    lr: LearningRateOption = 1e-3
    beta1: float = Field(0.9, ge=0, lt=1)
    beta2: float = Field(0.999, ge=0, lt=1)
    eps: float = Field(1e-8, gt=0)


class AdamWConfig(AdamConfig):
    """Uses `torch.optim.AdamW`, which has decoupled weight decay."""

    name: Literal["adamw"] = "adamw"  # type: ignore[assignment]
    weight_decay: float = Field(0.01, ge=0)


def supports_fused_kernels(groups: list[ParamGroup], sharded: bool = False) -> bool:
    """Whether torch has fused kernels for all parameters; torch itself checks this only in the first step.

    Args:
        sharded: whether the optimizer's fused kernel supports sharded parameters, as Adam's does.
    """
    tensors = [tensor for group in groups for tensor in group["params"]]
    if not sharded and any(map(is_sharded, tensors)):
        return False
    return all(tensor.is_floating_point() and tensor.device.type in ("cpu", "cuda") for tensor in tensors)


@OPTIMIZERS.register(SgdConfig)
def sgd(config: SgdConfig, groups: list[ParamGroup]) -> Optimizer:
    """Stochastic gradient descent with optional (Nesterov) momentum."""
    fused = supports_fused_kernels(groups) or None
    optimizer = SGD(groups, fused=fused, lr=float(config.lr), momentum=config.momentum, nesterov=config.nesterov)
    return init_momentum_buffers(optimizer)


def _adam_kwargs(config: AdamConfig) -> dict[str, Any]:
    return {"lr": config.lr, "betas": (config.beta1, config.beta2), "eps": config.eps}


@OPTIMIZERS.register(AdamConfig)
def adam(config: AdamConfig, groups: list[ParamGroup]) -> Optimizer:
    """Adam (Kingma and Ba 2015)."""
    return Adam(groups, fused=supports_fused_kernels(groups, sharded=True) or None, **_adam_kwargs(config))


@OPTIMIZERS.register(AdamWConfig)
def adamw(config: AdamWConfig, groups: list[ParamGroup]) -> Optimizer:
    """AdamW (Loshchilov and Hutter 2019)."""
    return AdamW(groups, fused=supports_fused_kernels(groups, sharded=True) or None, **_adam_kwargs(config))


def parameter_groups(
    parameters: Iterable[Tensor] | Iterable[ParamGroup], weight_decay: float, decay: Literal["all", "weights"]
) -> list[ParamGroup]:
    """Build parameter groups from the trainable parameters, and set each group's weight decay.

    Args:
        parameters: tensors, or groups as for torch's optimizers, such as
            `[{"params": model.parameters()}, {"params": regularizer.parameters(), "weight_decay": 0.0}]`.
        weight_decay: default for groups that do not set it.
        decay: "all" decays every parameter; "weights" exempts biases and other tensors with fewer than two dimensions.
            A group can override this with a `decay` key. Groups that set `weight_decay` default to "all".

    Raises:
        UserError: there is no trainable parameter.
    """
    groups: list[ParamGroup] = []
    for entry in _as_groups(parameters):
        group: ParamGroup = dict(entry)
        trainable = [tensor for tensor in group.pop("params") if tensor.requires_grad]
        group_weight_decay = group.get("weight_decay", weight_decay)
        if group.pop("decay", "all" if "weight_decay" in group else decay) == "all":
            subgroups = [(trainable, group_weight_decay)]
        else:
            weights = [tensor for tensor in trainable if tensor.ndim >= 2]
            subgroups = [(weights, group_weight_decay), ([tensor for tensor in trainable if tensor.ndim < 2], 0.0)]
        groups += [group | {"params": tensors, "weight_decay": factor} for tensors, factor in subgroups if tensors]
    if not groups:
        raise UserError("got no parameter that requires a gradient, expected at least one; is the whole model frozen?")
    return groups


def _as_groups(parameters: Iterable[Tensor] | Iterable[ParamGroup]) -> list[ParamGroup]:
    entries: list[Any] = list(parameters)
    return entries if entries and isinstance(entries[0], dict) else [{"params": entries}]


def build(
    config: OptimizerConfig | Custom,
    parameters: Iterable[Tensor] | Iterable[ParamGroup],
    model: nn.Module | None = None,
) -> Optimizer:
    """Build an optimizer for the parameters that require gradients.

    Args:
        config: options of a registered optimizer, or of a custom class, which is called with `parameters` and the
            options. The schedule is applied by `LearningRateScheduler`.
        model: the model that owns the parameters. It is needed to apply `config.groups` and to find Muon's hidden
            matrices. Without a model, Muon updates only groups with `"muon": True`.

    Raises:
        UserError: there is no trainable parameter, or the custom class cannot be imported or called, is not a torch
            optimizer, or needs a closure.
    """
    if getattr(config, "lr", None) == "auto" and model is not None:
        config = config.model_copy(update={"lr": fine_tuning_rate(model)})
    if isinstance(config, OptimizerConfig):
        groups = configured_groups(config, parameters, model)
        optimizer = OPTIMIZERS.get(config.name)(config, groups)
        if model is not None:
            config.connect(optimizer, model)
        return init_momentum_buffers(optimizer)
    pattern_groups = config.parse_pattern_groups() if isinstance(config, CustomOptimizer) else []
    if pattern_groups and model is not None:
        parameters = _split_by_patterns(_as_groups(parameters), model, pattern_groups, GroupOptions.options)
    optimizer = _build_custom_optimizer(config, parameters)
    for index, group in enumerate(pattern_groups):  # validate the options, because torch ignores unknown keys
        _check_option_names(group, optimizer.defaults, f"optimizer.groups.{index}.")
    return init_momentum_buffers(optimizer)


def configured_groups(
    config: OptimizerConfig, parameters: Iterable[Tensor] | Iterable[ParamGroup], model: nn.Module | None
) -> list[ParamGroup]:
    """Group the trainable parameters by layer type, by `config.groups` and by weight decay."""
    if model is not None:
        parameters = config.split(_as_groups(parameters), model)
        if config.groups:
            parameters = _split_by_patterns(parameters, model, config.groups, config.resolve_group_options)
    return parameter_groups(parameters, config.weight_decay, config.decay)


def _split_by_patterns(
    groups: list[ParamGroup],
    model: nn.Module,
    pattern_groups: list[GroupOptions],
    options: Callable[[GroupOptions], ParamGroup],
) -> list[ParamGroup]:
    """Split groups by name pattern. Unmatched parameters come first, because the first group's `lr` is logged."""
    group_index = assign_groups(model, pattern_groups)
    names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
    overrides_by_group: dict[int | None, ParamGroup] = {None: {}}
    overrides_by_group.update(enumerate(map(options, pattern_groups)))
    subgroups = []
    for index, overrides in overrides_by_group.items():
        for group in groups:
            if params := [parameter for parameter in group["params"] if group_index.get(parameter) == index]:
                param_names = [names[parameter] for parameter in params if parameter in names]
                subgroups.append(group | overrides | {"params": params, "selected": param_names})
    return subgroups


def init_momentum_buffers(optimizer: Optimizer) -> Optimizer:
    """Create fused SGD's momentum buffers as zeros before training. This does not change the updates.

    torch creates the buffers of all parameters in the first step. That fails if some parameters receive their first
    gradient later, and leaves the buffers uninitialized if fp16 skips the step.
    """
    if not isinstance(optimizer, SGD):
        return optimizer
    for group in optimizer.param_groups:
        if not (group["fused"] and group["momentum"]):
            continue
        if not group["dampening"]:
            for parameter in group["params"]:
                state = optimizer.state[parameter]
                if state.get("momentum_buffer") is None:
                    state["momentum_buffer"] = torch.zeros_like(parameter)
        elif optimizer.defaults["fused"]:
            # With dampening, a zero buffer would change the first update. Instead, have GradScaler skip `step` on an
            # fp16 overflow, because the fused kernel would skip the update but leave new buffers uninitialized.
            patch("torch", optimizer, _step_supports_amp_scaling=False)
    return optimizer


def _build_custom_optimizer(config: Custom, parameters: Iterable[Tensor] | Iterable[ParamGroup]) -> Optimizer:
    optimizer = OPTIMIZERS.create(config, parameters)
    if not isinstance(optimizer, Optimizer):
        raise UserError(
            f"optimizer {config.path!r} returned a {type(optimizer).__name__}, expected a torch.optim.Optimizer"
        )
    closure = signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is inspect.Parameter.empty:
        raise UserError(
            f"optimizer {config.path!r} needs a closure, which is not supported; choose an optimizer whose step()"
            " needs no arguments"
        )
    if any(group.get("lr") is None for group in optimizer.param_groups):
        raise UserError(
            f"optimizer {config.path!r} has no learning rate `lr` in its parameter groups; add `lr` to its defaults"
        )
    return optimizer


def param_group_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return each parameter group's hyperparameters."""
    return [{name: value for name, value in group.items() if name != "params"} for group in optimizer.param_groups]


def _param_group_layout(state: dict[str, Any]) -> list[Any]:
    """Return each parameter group's indices and names, to check that a saved state matches the current optimizer.

    Names are included because two different groupings with the same group sizes have the same indices.
    """
    return [
        (group["params"], [*map(without_compile_wrappers, group.get("selected") or ())])
        for group in state.get("param_groups", [])
    ]


def _copy_state(optimizer: Optimizer, saved_state: dict[str, Any]) -> dict[str, Any]:
    """Deep-copy a saved optimizer state, giving parameter-shaped tensors their parameter's device and sharding."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    deepcopy_memo = {}
    for index, parameter in enumerate(parameters):
        # Skip scalar parameters: the `step` counter has the same shape, and would be moved to their device by mistake.
        if not is_sharded(parameter) and (parameter.is_cpu or not parameter.dim()):
            continue
        for value in saved_state.get("state", {}).get(index, {}).values():
            if isinstance(value, torch.Tensor) and value.shape == parameter.shape:
                deepcopy_memo[id(value)] = (
                    shard_like(parameter, value) if is_sharded(parameter) else value.to(parameter.device)
                )
    return copy.deepcopy(saved_state, deepcopy_memo)


def restore(
    optimizer: Optimizer,
    saved_state: dict[str, Any],
    saved_options: list[dict[str, Any]],
    current_options: list[dict[str, Any]],
) -> bool:
    """Restore a saved state in place, but keep options that the user has changed in the configuration.

    Options that the optimizer itself changed during training, for example a step count, are restored.

    Args:
        saved_state: `state_dict` of the saved optimizer.
        saved_options: the saved optimizer's group options at construction.
        current_options: this optimizer's group options at construction.

    Returns:
        False, without restoring anything, if the saved parameter groups do not match.
    """
    if hasattr(optimizer, "match_groups"):  # Muon finds its matrices only in the first forward pass
        optimizer.match_groups(saved_state)
    if _param_group_layout(saved_state) != _param_group_layout(optimizer.state_dict()):
        return False
    with keep_addresses(optimizer):
        optimizer.load_state_dict(_copy_state(optimizer, saved_state))
        for group, old, new in zip(optimizer.param_groups, saved_options, current_options, strict=True):
            overrides = {name: value for name, value in new.items() if name not in old or old[name] != value}
            group.update(overrides)
            if "lr" in overrides:
                group["initial_lr"] = overrides["lr"]  # the schedule computes `lr` from `initial_lr`
    init_momentum_buffers(optimizer)
    return True
