"""Autoregressive text generation."""

from collections.abc import Callable, Collection, Sequence

import torch
from torch import nn

from gosgd.regularizers.layer_selection import eval_mode
from gosgd.trainers.tasks.base import extract_logits
from gosgd.utils.errors import UserError


def generate(
    model: nn.Module,
    tokens: Sequence[int],
    length: int,
    context: int,
    temperature: float = 1.0,
    seed: int = 0,
    vocabulary: int | None = None,
    ends: Collection[int] = (),
    is_complete: Callable[[list[int]], bool] | None = None,
) -> list[int]:
    """Sample up to `length` new tokens autoregressively.

    Args:
        model: returns logits [1, T, vocabulary] for token ids [1, T].
        tokens: the prompt, with at least one token.
        context: the model's context length.
        temperature: sampling temperature; 0 selects greedy decoding.
        vocabulary: the tokenizer's vocabulary size, if the model outputs more logits than that.
        ends: stop tokens, which are not included in the result.
        is_complete: called with the generated tokens after each step; returns True to stop.

    Raises:
        UserError: the model has diverged.
    """
    generator = torch.Generator().manual_seed(seed)
    sequence, device = list(tokens), next(model.parameters()).device
    with eval_mode(model):
        for _ in range(length):
            output = model(torch.tensor([sequence[-context:]], device=device))
            logits = extract_logits(output, "[1, T, vocabulary]")[0, -1, :vocabulary].float().cpu()
            if not logits.max().isfinite():
                raise UserError("got a model whose logits are not finite: its training has diverged")
            if temperature:
                sequence.append(int(torch.multinomial((logits / temperature).softmax(0), 1, generator=generator)))
            else:
                sequence.append(int(logits.argmax()))
            if sequence[-1] in ends:
                sequence.pop()
                break
            if is_complete is not None and is_complete(sequence[len(tokens) :]):
                break
    return sequence[len(tokens) :]
