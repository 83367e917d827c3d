"""The time to write and to merge a message with all weights of GPT-2, beside torchft's FP8 kernels."""

import importlib
from functools import partial

import torch
from torch import nn

from benchmarks.common.training_loops import NETWORKS
from benchmarks.gpu.loopback import Loopback, slow_link_exchange
from benchmarks.gpu.timing import Setup, TimedPart, Timing, UnavailableError, Variants
from gosgd.gossip.compression.loading import Compression

_FP8_ROW_LENGTH = 4096
"""torchft has one scale and one thread block per row. It gets the weights as a single tensor with rows this long."""


def _model(setup: Setup) -> nn.Module:
    return NETWORKS["100k" if setup.quick else "gpt2"].build().to(setup.device)


def _weights(setup: Setup) -> torch.Tensor:
    return nn.utils.parameters_to_vector(_model(setup).parameters()).detach()


def gossip(name: str, setup: Setup) -> Variants:
    exchange = slow_link_exchange([_model(setup)], None if name == "exact" else name)
    print(f"{exchange.flat.dimension:,} weights in {exchange.transport.blocks} blocks")
    # A message is merged one call after it was written, so that the host need not wait for the GPU.
    messages = [Loopback(exchange, sequence=sequence) for sequence in range(2)]

    def write_and_merge() -> None:
        messages[0].write()
        messages[1].merge()
        messages.reverse()
        exchange.payload.monitor.end_step()
        exchange.steps += 1  # every tenth step also estimates the distance between the workers

    return {name: write_and_merge}


def sign(setup: Setup) -> Variants:
    """Only synchronous methods use this compressor, so it runs without GoSGD's checks."""
    weights = _weights(setup)
    compressor = Compression("sign").create(weights)
    message, total = compressor.encode(weights), torch.zeros_like(weights)

    def write_and_merge() -> None:
        compressor.encode_into(weights, message)
        compressor.merge(message, total, 0.5)

    return {"sign": write_and_merge}


def torchft(setup: Setup) -> Variants:
    try:
        quantization = importlib.import_module("torchft.quantization")
    except ImportError as error:
        raise UnavailableError(f"torchft cannot be imported: {error}") from error
    if setup.device.type != "cuda":
        raise UnavailableError("torchft's kernels need a GPU")
    weights = _weights(setup)
    rows = [nn.functional.pad(weights, (0, -len(weights) % _FP8_ROW_LENGTH)).view(-1, _FP8_ROW_LENGTH)]

    def quantize_and_dequantize() -> None:
        quantization.fused_dequantize_from_fp8(rows, quantization.fused_quantize_into_fp8(rows, 1), 1)

    return {"torchft": quantize_and_dequantize}


PART = TimedPart(
    {name: partial(gossip, name) for name in ("modulo", "int8", "exact")} | {"sign": sign, "torchft": torchft},
    [
        Timing("write and merge, modulo", "modulo", target=1.0),
        Timing("write and merge, int8", "int8"),
        Timing("write and merge, sign", "sign"),
        Timing("write and merge, exact copy", "exact"),
        Timing("torchft's FP8 quantize and dequantize", "torchft"),
        Timing("modulo / torchft", "modulo", "torchft", 1.0),
    ],
    rounds=9,
    calls=20,
)
