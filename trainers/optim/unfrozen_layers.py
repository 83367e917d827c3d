"""Adds layers to a registered optimizer when the model or the task unfreezes them.

Frozen parameters are not in the optimizer from the start, because they would get momentum buffers, and quantized ones
would disable the fused kernels. A custom optimizer receives all parameters, as in PyTorch.
"""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.configs.component_registry import Custom
from gosgd.trainers.optim import optimizers
from gosgd.trainers.optim.optimizers import OptimizerConfig, ParamGroup
from gosgd.utils.module_names import rename_for

_NAMES = "unfrozen"
"""The key under which an added group lists its parameters, so that the optimizer's state dict is self-contained."""


class UnfrozenLayers:
    """Appends parameter groups with the options that the layers would have had if they had never been frozen.

    Attributes:
        group_options: the options with which each of the optimizer's groups was created.
    """

    def __init__(self, config: OptimizerConfig | Custom, optimizer: Optimizer, model: nn.Module) -> None:
        self._config = config
        self._optimizer = optimizer
        self._model = model
        self._initial_group_count = len(optimizer.param_groups)
        self.group_options = optimizers.param_group_options(optimizer)
        self._absent: dict[str, Tensor] = {}
        if isinstance(config, OptimizerConfig):
            self._absent = {name: tensor for name, tensor in model.named_parameters() if not tensor.requires_grad}
        if self._absent:  # `balanced_sync` loads a peer's state directly into the optimizer
            optimizer.register_load_state_dict_pre_hook(lambda _, state: self.match(state))

    def add_new(self) -> None:
        """Add the parameters that have received their first gradient."""
        if names := [name for name, parameter in self._absent.items() if parameter.grad is not None]:
            self._add(names)

    def match(self, state: dict[str, Any]) -> None:
        """Replace the added groups with those in an optimizer's state dict, so that it can be loaded."""
        while len(self.group_options) > self._initial_group_count:
            self.group_options.pop()
            group = self._optimizer.param_groups.pop()
            current_names = {parameter: name for name, parameter in self._model.named_parameters()}
            for parameter in group["params"]:
                self._absent[current_names[parameter]] = parameter
                self._optimizer.state.pop(parameter, None)
        for group in state.get("param_groups", []):
            saved_names = rename_for(self._absent, dict.fromkeys(group.get(_NAMES, [])))
            if names := [name for name in saved_names if name in self._absent]:
                self._add(names, group)
        for parameter in self._absent.values():  # `zero_grad` no longer reaches them
            parameter.grad = None

    def _add(self, names: list[str], saved_group: ParamGroup | None = None) -> None:
        assert isinstance(self._config, OptimizerConfig)
        new = {self._absent.pop(name): name for name in names}
        trained = [parameter for name, parameter in self._model.named_parameters() if name not in self._absent]
        with _requiring_gradients(trained):  # some may be frozen again, or still frozen after a restart
            groups = optimizers.configured_groups(self._config, trained, self._model)
        for group in groups:
            group.pop("selected", None)  # it also names parameters of other groups
            roles = {one: self._config.role(self._optimizer, one, saved_group) for one in group["params"] if one in new}
            while roles:
                role = next(iter(roles.values()))
                parameters = [one for one, its_role in roles.items() if its_role == role]
                roles = {one: its_role for one, its_role in roles.items() if its_role != role}
                members = {"params": parameters, _NAMES: [*map(new.get, parameters)]}
                self._optimizer.add_param_group(group | role | members)
                self.group_options.append(optimizers.param_group_options(self._optimizer)[-1])
        optimizers.init_momentum_buffers(self._optimizer)


@contextlib.contextmanager
def _requiring_gradients(parameters: Iterable[Tensor]) -> Iterator[None]:
    frozen = [parameter.requires_grad_() for parameter in parameters if not parameter.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
