"""`optimizer.lr: auto`, the learning rate with which Adam fine-tunes a pretrained model."""

from typing import Annotated, Literal

from pydantic import Field
from torch import nn

LearningRateOption = Annotated[float, Field(gt=0)] | Literal["auto"]


def fine_tuning_rate(model: nn.Module) -> float:
    """Return a fine-tuning learning rate that suits the architecture.

    Batch norm networks and LoRA adapters need a high learning rate, which would destroy the pretrained features of a
    transformer such as DINOv2 within a few steps.
    """
    is_pretrained = bool(getattr(model, "name_or_path", None))  # set by transformers' `from_pretrained`
    has_batch_norm = any(getattr(module, "track_running_stats", False) for module in model.modules())
    return 2e-5 if is_pretrained and not has_batch_norm and not hasattr(model, "peft_config") else 3e-4
