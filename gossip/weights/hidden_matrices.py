"""Selection of the weight matrices of a model's hidden layers, for Muon and for orthogonal updates."""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from torch import Tensor, nn

from gosgd.utils.errors import UserError

__all__ = ["hidden_matrices"]

_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
_LINEAR_LAYERS = (nn.Linear, nn.MultiheadAttention, nn.RNNBase, nn.RNNCellBase)
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


def hidden_matrices(model: nn.Module, exclude: Sequence[str] = ()) -> dict[str, Tensor]:
    """Return the trainable weight matrices of linear, attention and recurrent layers, by name.

    The output layer, weights tied to an embedding and LoRA factors are excluded.

    Args:
        exclude: glob patterns of additional parameters or modules to exclude.

    Raises:
        UserError: a name in `exclude` matches no parameter.
    """
    excluded_params = _match_parameters(model, exclude)
    return {
        name: weight
        for name, weight in hidden_weights(model).items()
        if weight.ndim == 2 and weight not in excluded_params and "lora_" not in name
    }


def hidden_weights(model: nn.Module, include_frozen: bool = False) -> dict[str, Tensor]:
    """Return the hidden-layer weights by name, including convolution kernels and LoRA factors."""
    layers = (module for module in model.modules() if _is_linear(module) or isinstance(module, _CONVOLUTIONS))
    embeddings = _direct_parameters(module for module in model.modules() if isinstance(module, _EMBEDDINGS))
    hidden_params = _direct_parameters(layers) - embeddings - _direct_parameters(_output_layer(model))
    return {
        name: parameter
        for name, parameter in model.named_parameters()
        if parameter in hidden_params
        and (parameter.requires_grad or include_frozen)
        and parameter.ndim >= 2
        and parameter.is_floating_point()
    }


def _is_linear(module: nn.Module) -> bool:
    # Hugging Face's `Conv1D` (used by GPT-2) is a linear layer with a transposed weight matrix.
    return isinstance(module, _LINEAR_LAYERS) or any(base.__name__ == "Conv1D" for base in type(module).__mro__)


def _direct_parameters(modules: Iterable[nn.Module]) -> set[Tensor]:
    return {parameter for module in modules for parameter in module.parameters(recurse=False)}


def _output_layer(model: nn.Module) -> list[nn.Module]:
    """Return the modules of `get_output_embeddings()` if available, or else the last layer with a weight matrix."""
    get_output_embeddings = getattr(model, "get_output_embeddings", None)
    if get_output_embeddings is not None and (output_layer := get_output_embeddings()) is not None:
        return list(output_layer.modules())
    layers = [
        module for module in model.modules() if _has_weight_matrix(module) and not isinstance(module, _EMBEDDINGS)
    ]
    return layers[-1:]


def _has_weight_matrix(module: nn.Module) -> bool:
    return any(parameter.ndim >= 2 for parameter in module.parameters(recurse=False))


def _match_parameters(model: nn.Module, patterns: Sequence[str]) -> set[Tensor]:
    """Return the parameters that match a pattern, either directly or through a parent module."""
    named_parameters = dict(model.named_parameters(remove_duplicate=False))
    excluded_params: set[Tensor] = set()
    for pattern in patterns:
        matching_names = [
            name for name in named_parameters if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
        ]
        if not matching_names:
            examples = ", ".join(repr(name) for name in list(named_parameters)[-3:])
            raise UserError(
                f"got {pattern!r} in the optimizer's `exclude`, which matches no parameter, expected the name of a"
                f" parameter or module, such as {examples}; * stands for any characters"
            )
        excluded_params.update(named_parameters[name] for name in matching_names)
    return excluded_params
