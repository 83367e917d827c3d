"""The model tensors that differ between ranks during local steps, under names that are the same on all ranks."""

import gc
from collections.abc import Iterable, Mapping

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gosgd.gossip.weights.tensor_pieces import checksum

_AVERAGE = "moving average of "
_HUGE_PAGES_BYTES = 2**22
"""The allocation size from which NumPy requests huge pages from the kernel."""


class ModelState:
    """Reads and writes the trained tensors of a model and of its exponential moving averages (EMAs).

    An EMA is detected as another module of the same class, or a frozen part of the model, that changes during training.
    Each rank's EMA tracks that rank's weights, so the mean of the EMAs is the EMA of the consensus weights.

    Args:
        model: the module whose weights the workers exchange, or a `ModuleList` of such modules.

    Attributes:
        optimizers: the optimizers that have updated the model.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self._trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._frozen = {name: _checksums([one]) for name, one in model.named_parameters() if name not in self._trained}
        self.optimizers: list[Optimizer] = []
        self._modules = list(model) if isinstance(model, nn.ModuleList) else [model]
        self._copies = [
            [(copy, _checksums(copy.parameters())) for copy in self._copies_of(one)] for one in self._modules
        ]

    def _copies_of(self, module: nn.Module) -> list[nn.Module]:
        shapes = [parameter.shape for parameter in module.parameters()]
        own = set(map(id, self.model.modules()))
        found = [one for one in gc.get_referrers(type(module)) if type(one) is type(module) and id(one) not in own]
        return [one for one in found if [parameter.shape for parameter in one.parameters()] == shapes]

    def find_changes(self) -> None:
        """Add the frozen parameters that have changed to `weights`. This reads all frozen parameters."""
        for name, parameter in self.model.named_parameters():
            if name not in self._trained and self._frozen.get(name) != _checksums([parameter]):
                self._trained.add(name)

    def weights(self) -> dict[str, Tensor]:
        """Return the parameters that are or were trained, the buffers, and any optimizer state used to evaluate."""
        named = dict(self.model.named_parameters())
        self._trained |= {name for name, one in named.items() if one.requires_grad or one.grad is not None}
        trained = {name: one for name, one in named.items() if name in self._trained}
        return _dense(trained | _buffers(self.model) | self._state_for_evaluation(trained))

    def _state_for_evaluation(self, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the state of schedule-free optimizers, from which their `eval` method computes the weights."""
        return {
            f"{key} of {name}": value
            for optimizer in self.optimizers
            if hasattr(optimizer, "eval")
            for name, parameter in trained.items()
            for key, value in optimizer.state.get(parameter, {}).items()
            if isinstance(value, Tensor) and value.shape == parameter.shape
        }

    def averages(self, is_known_to_change: bool = False) -> dict[str, Tensor]:
        """Return the tensors of the EMAs. Multiple EMAs of one module are skipped, as ranks could not match them.

        Args:
            is_known_to_change: whether another rank has found an EMA. This rank's copy may not have changed yet.
        """
        tensors: dict[str, Tensor] = {}
        for number, copies in enumerate(self._copies):
            changed = [copy for copy, first in copies if _checksums(copy.parameters()) != first]
            changed = changed or [copy for copy, _ in copies if is_known_to_change]
            if len(changed) == 1:
                named = dict(changed[0].named_parameters()) | _buffers(changed[0])
                tensors |= {f"{_AVERAGE}{number}.{name}": tensor for name, tensor in named.items()}
        return _dense(tensors)

    def checksums(self) -> list[int]:
        return _checksums(self.weights().values())

    def copy(self) -> dict[str, Tensor]:
        """Return a copy of the `weights` in host memory."""
        return {name: _copy_to_host(tensor.detach()) for name, tensor in self.weights().items()}

    @property
    def device(self) -> torch.device:
        return next(self.model.parameters()).device

    def synchronize(self) -> None:
        """Synchronize with the device before changing the weights, as an outgoing message may still be reading them."""
        if self.device.type != "cpu":
            torch.accelerator.synchronize(self.device)

    def count_as_weights(self, names: Iterable[str]) -> None:
        """Add the parameters that have changed on another rank to the `weights`."""
        self._trained.update(names)

    def write(self, values: Mapping[str, Tensor]) -> list[Tensor]:
        """Load any rank's `values` into the model and its EMAs, and return the tensors that were written."""
        written = []
        self.synchronize()
        self.count_as_weights(values)
        has_averages = any(name.startswith(_AVERAGE) for name in values)
        for name, tensor in (self.weights() | (self.averages(is_known_to_change=True) if has_averages else {})).items():
            if name in values and values[name].shape == tensor.shape:
                with torch.inference_mode(tensor.is_inference()):
                    tensor.data.copy_(values[name])
                written.append(tensor)
        return written


def _copy_to_host(tensor: Tensor) -> Tensor:
    """Copy a tensor to host memory. NumPy allocates large copies, because its huge pages speed up the first write."""
    if tensor.nbytes < _HUGE_PAGES_BYTES or type(tensor) is not Tensor or tensor.is_quantized:
        return tensor.to("cpu", copy=True)
    memory = torch.from_numpy(np.empty(tensor.nbytes, np.uint8))
    return memory.view(tensor.dtype).view(tensor.shape).copy_(tensor)


def _buffers(model: nn.Module) -> dict[str, Tensor]:
    return {
        name: buffer
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(prefix, recurse=False)
        if name.rpartition(".")[2] not in module._non_persistent_buffers_set
    }


def _dense(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in tensors.items() if _is_dense(tensor)}


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and tensor.numel() > 0 and not tensor.is_meta


def _checksums(tensors: Iterable[Tensor]) -> list[int]:
    return [int(checksum(tensor)) for tensor in tensors if _is_dense(tensor)]
