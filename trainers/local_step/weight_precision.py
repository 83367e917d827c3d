"""Stops the built-in trainer from updating 16-bit weights, which round small updates away."""

import logging
import re

import torch
from torch import nn

from gosgd.configs import Custom
from gosgd.trainers.config import RunConfig
from gosgd.utils.checks import Checks

_log = logging.getLogger("gosgd")


def check_weight_precision(run: RunConfig, model: nn.Module, checks: Checks) -> None:
    """Fail `low_precision_weights`, or only warn if the optimizer is one that may compensate for the rounding."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.dtype in (torch.bfloat16, torch.float16):
            problem = (
                f"got trained weights of {parameter.dtype}, such as {name!r}, expected float32, because small updates"
                " are lost to rounding; load them as float32, and set train.precision=bf16 for speed"
            )
            if isinstance(run.optimizer, Custom) and not re.match(r"torch\.optim[.:]", run.optimizer.path):
                _log.warning("%s, unless the optimizer compensates for that", problem)
            else:
                checks.fail("low_precision_weights", problem)
            return
