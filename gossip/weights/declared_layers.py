"""What the classes and the order of a model's modules say about its weights, without a forward pass."""

from collections.abc import Iterable

from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)
SEQUENCE_LAYERS = (nn.MultiheadAttention, nn.RNNBase, nn.RNNCellBase)


def is_layer(module: nn.Module) -> bool:
    """Return whether a module is a linear, convolutional, attention or recurrent layer."""
    # Hugging Face's `Conv1D` (used by GPT-2) is a linear layer with a transposed weight matrix.
    is_transposed_linear = any(base.__name__ == "Conv1D" for base in type(module).__mro__)
    return is_transposed_linear or isinstance(module, (nn.Linear, *CONVOLUTIONS, *SEQUENCE_LAYERS))


def own_parameters(module: nn.Module) -> list[Tensor]:
    """Return the parameters of the module itself, including those from which it computes a parametrized weight."""
    originals = module.get_submodule("parametrizations").parameters() if is_parametrized(module) else ()
    return [*module.parameters(recurse=False), *originals]


def hidden_weights(model: nn.Module, include_frozen: bool = False) -> dict[str, Tensor]:
    """Return the weights of all layers but the embeddings and `output_layer`, by name."""
    layers = _direct_parameters(filter(is_layer, model.modules()))
    embeddings = _direct_parameters(module for module in model.modules() if isinstance(module, EMBEDDINGS))
    hidden_params = layers - embeddings - output_layer(model)
    return {
        name: parameter
        for name, parameter in model.named_parameters()
        if parameter in hidden_params
        and (parameter.requires_grad or include_frozen)
        and parameter.ndim >= 2
        and parameter.is_floating_point()
    }


def output_embeddings(model: nn.Module) -> set[Tensor]:
    """Return the parameters of the output layer that a Hugging Face model names."""
    layer = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None  # type: ignore[operator]
    return set() if layer is None else set(layer.parameters())


def output_layer(model: nn.Module) -> set[Tensor]:
    """Return the parameters of `output_embeddings`, or else of the last module with a weight matrix."""
    layers = [module for module in model.modules() if _has_weight_matrix(module) and not isinstance(module, EMBEDDINGS)]
    return output_embeddings(model) or _direct_parameters(layers[-1:])


def _direct_parameters(modules: Iterable[nn.Module]) -> set[Tensor]:
    return {parameter for module in modules for parameter in module.parameters(recurse=False)}


def _has_weight_matrix(module: nn.Module) -> bool:
    return any(parameter.ndim >= 2 for parameter in module.parameters(recurse=False))
