"""GPT-2, a transformer decoder for next-token prediction (Radford et al. 2019)."""

import math
from typing import ClassVar, Literal

from torch import Tensor, nn
from torch.nn import functional

from gosgd.configs.schema_base import Config, Field
from gosgd.trainers.models.base import MODELS, Shape
from gosgd.utils.errors import UserError

_INIT_STD = 0.02


class GptConfig(Config):
    """A GPT language model. For the size of GPT-2, use 12 layers, 12 heads, width 768 and context 1024.

    Args:
        layers: number of transformer blocks.
        heads: attention heads of each block.
        width: dimension of the embeddings, a multiple of `heads`.
        context: maximum sequence length; null: `data.context`.
        dropout: dropout probability for embeddings, attention and residual branches.
    """

    reads_tokens: ClassVar[bool] = True

    name: Literal["gpt"] = "gpt"
    layers: int = Field(4, ge=1, le=2000)
    heads: int = Field(4, ge=1)
    width: int = Field(128, ge=1)
    context: int | None = Field(None, ge=1)
    dropout: float = Field(0.0, ge=0, lt=1)


@MODELS.register(GptConfig)
def gpt(config: GptConfig, shape: Shape, classes: int) -> nn.Module:
    """Build a GPT that maps token ids [N, T] to next-token logits [N, T, classes]."""
    context_length = config.context or shape[0]
    if config.width % config.heads:
        raise UserError(f"got model.width {config.width}, expected a multiple of model.heads = {config.heads}")
    if context_length < shape[0]:
        raise UserError(f"got model.context {context_length}, expected at least data.context = {shape[0]}")
    return Gpt(config, context_length, vocabulary=classes)


class Gpt(nn.Module):
    """Decoder-only transformer with tied input and output embeddings."""

    def __init__(self, config: GptConfig, context: int, vocabulary: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, config.width)
        self.positions = nn.Embedding(context, config.width)
        self.dropout = nn.Dropout(config.dropout)
        self.blocks = nn.Sequential(*(Block(config) for _ in range(config.layers)))
        self.normalization = nn.LayerNorm(config.width)
        self.classifier = nn.Linear(config.width, vocabulary, bias=False)
        self.classifier.weight = self.tokens.weight
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                # As in GPT-2, scale the 2 * layers residual projections so that the variance does not grow with depth.
                is_residual = name.endswith("output.weight")
                nn.init.normal_(parameter, std=_INIT_STD / math.sqrt(2 * config.layers) if is_residual else _INIT_STD)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens: Tensor) -> Tensor:
        position_embeddings = self.positions.weight[: tokens.shape[1]]
        x = self.blocks(self.dropout(self.tokens(tokens) + position_embeddings))
        logits: Tensor = self.classifier(self.normalization(x))
        return logits


class Block(nn.Module):
    """Pre-norm transformer block with causal self-attention and an MLP: [N, T, width] -> [N, T, width]."""

    def __init__(self, config: GptConfig) -> None:
        super().__init__()
        self.attention = Attention(config)
        self.mlp = Mlp(config)
        self.normalization1, self.normalization2 = nn.LayerNorm(config.width), nn.LayerNorm(config.width)
        self.dropout = nn.Dropout(config.dropout)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.dropout(self.attention(self.normalization1(x)))
        output: Tensor = x + self.dropout(self.mlp(self.normalization2(x)))
        return output


class Attention(nn.Module):
    """Causal multi-head self-attention."""

    def __init__(self, config: GptConfig) -> None:
        super().__init__()
        self.heads, self.dropout = config.heads, config.dropout
        self.input = nn.Linear(config.width, 3 * config.width)
        self.output = nn.Linear(config.width, config.width)

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.input(x).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        dropout = self.dropout if self.training else 0.0
        head_outputs = functional.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
        output: Tensor = self.output(head_outputs.transpose(1, 2).flatten(2))
        return output


class Mlp(nn.Module):
    def __init__(self, config: GptConfig) -> None:
        super().__init__()
        self.input = nn.Linear(config.width, 4 * config.width)
        self.output = nn.Linear(4 * config.width, config.width)

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.output(functional.gelu(self.input(x), approximate="tanh"))
        return output
