"""`gosgd sample`: continue a text with the consensus model of a run.

examples:
  gosgd sample runs/gpt "def "
  gosgd sample runs/gpt "import " --length 500 --temperature 0.5 --seed 1
  gosgd sample runs/tokens "464 3290" --length 20
  gosgd sample runs/tokens "The dog" --tokenizer my_tokenizer:gpt2
"""

from __future__ import annotations

import contextlib
import math
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gosgd.configs.support.errors import UserError
from gosgd.launch.argument_parser import add_tokenizer, add_value
from gosgd.launch.errors import DONE
from gosgd.launch.process_setup import add_working_directory_to_path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="run directory of a finished language model")
    parser.add_argument(
        "prompt",
        metavar="TEXT",
        help="beginning of the text, or a chat message; for token files without --tokenizer, ids",
    )
    add_value(parser, "--length", 200, "N", "most tokens to add; without a tokenizer, each byte is a token")
    add_value(parser, "--temperature", 0.8, "T", "below 1 prefers probable tokens, 0 takes the most probable one")
    add_value(parser, "--seed", 0, "N", "seed of the random draws")
    add_tokenizer(parser)


def run(given: Namespace) -> int:
    """Print the text and its continuation.

    Raises:
        UserError: an option is invalid, or the directory contains no finished language model.
    """
    import torch

    from gosgd.gossip.devices.device_assignment import own_device
    from gosgd.trainers.data.batch import targets_of
    from gosgd.trainers.data.text.conversations import ConversationData
    from gosgd.trainers.data.text.token_coding import choose_coding
    from gosgd.trainers.evaluation.completed_run import load_completed_run, load_config
    from gosgd.trainers.evaluation.text_generation import generate
    from gosgd.trainers.hub.tokenizer import end_ids, prompt_ids
    from gosgd.trainers.run.run_directory import RunDirectory
    from gosgd.trainers.runtime.precision import Precision

    if given.length < 1:
        raise UserError(f"--length: got {given.length}, expected 1 or more")
    if not 0 <= given.seed < 1 << 63:
        raise UserError(f"--seed: got {given.seed}, expected 0 or more, and less than 2^63")
    if not 0 <= given.temperature < float("inf"):
        raise UserError(f"--temperature: got {given.temperature}, expected 0 or more")
    add_working_directory_to_path()
    directory = RunDirectory(given.run_dir)
    finished = None
    if load_config(directory).run.device == "auto":
        with contextlib.suppress(RuntimeError):  # another job fills the GPU, or the model needs several
            finished = load_completed_run(directory, own_device(0, workers=1))
    if finished is None:
        torch.cuda.empty_cache()  # the other job may need it
        finished = load_completed_run(directory)
    data = finished.data
    if data.task != "language_model":
        raise UserError(f"{given.run_dir}: got a run with data for {data.task}, expected a language model")
    is_chat = isinstance(data, ConversationData)
    ends: list[int] = []
    encode: Callable[[str], list[int]]
    decode: Callable[[list[int]], str]
    if given.tokenizer is None and data.tokenizer is not None:
        encode = partial(prompt_ids, data.tokenizer, is_chat=is_chat)
        decode = partial(data.tokenizer.decode, skip_special_tokens=True)
        ends = end_ids(data.tokenizer, finished.model)
    else:
        encode, decode = choose_coding(given.tokenizer, None, is_bytes=data.bytes_per_token == 1)
    tokens = encode(given.prompt)
    most = data.classes - 1 if data.classes else math.inf
    if not tokens or min(tokens) < 0 or max(tokens) > most:
        raise UserError(f"TEXT: got token ids {tokens[:5]}, expected at least one, each from 0 to {most}")
    context = targets_of(data.example()).shape[1] if data.tokenizer is None else data.shape[0]
    options = given.length, context, given.temperature, given.seed, data.classes or None, ends
    # Some kernels for GPUs accept only 16 bits.
    device = next(finished.model.parameters()).device
    on_gpu = device.type != "cpu"
    with Precision(finished.run.train.precision, device).forward() if on_gpu else contextlib.nullcontext():
        added = generate(finished.model, tokens, *options)
    print(decode(added if is_chat else [*tokens, *added]))
    return DONE
