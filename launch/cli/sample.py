"""`gosgd sample`: generate text with a trained language model.

examples:
  gosgd sample runs/gpt "def "
  gosgd sample runs/gpt "import " --length 500 --temperature 0.5 --seed 1
  gosgd sample runs/finetune/final "What is 2 + 2?"
  gosgd sample runs/tokens "464 3290" --length 20
  gosgd sample runs/tokens "The dog" --tokenizer my_tokenizer:gpt2
"""

from __future__ import annotations

import contextlib
import math
from argparse import ArgumentParser, Namespace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from gosgd.launch.argument_parser import add_option_with_default, add_tokenizer_option, add_trust_remote_code
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.trainers.evaluation.text_model import TextModel


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "run_dir",
        metavar="RUN_DIR",
        type=Path,
        help="run directory of a finished language model, a copy of its final/ directory, or a merged model",
    )
    parser.add_argument(
        "prompt",
        metavar="TEXT",
        help="the prompt or chat message; token IDs if the model was trained on token files and --tokenizer is not"
        " given",
    )
    add_option_with_default(
        parser, "--length", 200, "N", "maximum number of tokens to generate; without a tokenizer, each byte is a token"
    )
    add_option_with_default(parser, "--temperature", 0.8, "T", "sampling temperature; 0 is greedy decoding")
    add_option_with_default(parser, "--seed", 0, "N", "random seed for sampling")
    parser.add_argument(
        "--as",
        dest="text_as",
        choices=["message", "beginning"],
        help="treat TEXT as a chat message or as the beginning of a text (default: message if the model was trained on"
        " chats)",
    )
    add_tokenizer_option(parser)
    add_trust_remote_code(parser)


def run(args: Namespace) -> int:
    """Print the prompt with its generated continuation, or the reply to a chat message.

    Raises:
        UserError: an option is invalid, or the directory contains no finished language model.
    """
    from gosgd.trainers.data.text.corpus.chats.chat_template import stop_markers
    from gosgd.trainers.data.text.token_coding import TokenCodec, choose_codec
    from gosgd.trainers.evaluation.text_generation import generate
    from gosgd.trainers.evaluation.text_model import ModelFolder
    from gosgd.trainers.evaluation.trained_model import move_to_gpu
    from gosgd.trainers.hub.tokenizer import added_tokens, eos_token_ids, prompt_ids
    from gosgd.trainers.torch_settings.precision import Precision

    _check_options(args)
    add_working_directory_to_path()
    folder = ModelFolder(args.run_dir, args.trust_remote_code)
    text_model = folder.load()
    input_spec = text_model.inputs
    is_chat = _is_chat(args, text_model)
    stop_token_ids: list[int] = []
    stop_strings: list[str] = []
    if args.tokenizer is None and text_model.tokenizer is not None:
        codec = TokenCodec(
            partial(prompt_ids, text_model.tokenizer, is_chat=is_chat),
            partial(text_model.tokenizer.decode, skip_special_tokens=True),
        )
        end_markers = stop_markers(text_model.tokenizer)
        special_tokens = [marker for marker in end_markers if marker in added_tokens(text_model.tokenizer)]
        stop_token_ids = [
            *eos_token_ids(text_model.tokenizer, text_model.model),
            *text_model.tokenizer.convert_tokens_to_ids(special_tokens),
        ]
        stop_strings = [marker for marker in end_markers if is_chat and marker not in special_tokens]
    else:
        codec = choose_codec(args.tokenizer, None, input_spec.is_bytes)
    tokens = codec.encode(args.prompt)
    max_token_id = input_spec.classes - 1 if input_spec.classes else math.inf
    if not tokens or min(tokens) < 0 or max(tokens) > max_token_id:
        raise UserError(f"TEXT: got token ids {tokens[:5]}, expected at least one, each from 0 to {max_token_id}")
    if folder.run is None or folder.run.run.device != "cpu":
        move_to_gpu(text_model.model)
    sampling_args = (
        args.length,
        input_spec.context,
        args.temperature,
        args.seed,
        input_spec.classes or None,
        stop_token_ids,
    )

    def is_complete(new_tokens: list[int]) -> bool:
        return any(marker in codec.decode(new_tokens) for marker in stop_strings)

    # On a GPU, generate in the training precision, because some kernels support only half precision.
    device = next(text_model.model.parameters()).device
    with Precision(input_spec.precision, device).forward() if device.type != "cpu" else contextlib.nullcontext():
        new_tokens = generate(text_model.model, tokens, *sampling_args, is_complete)
    text = codec.decode(new_tokens if is_chat else [*tokens, *new_tokens])
    for marker in stop_strings:
        text = text.partition(marker)[0]
    print(text)
    return DONE


def _check_options(args: Namespace) -> None:
    if args.length < 1:
        raise UserError(f"--length: got {args.length}, expected 1 or more")
    if not 0 <= args.seed < 1 << 63:
        raise UserError(f"--seed: got {args.seed}, expected 0 or more, and less than 2^63")
    if not 0 <= args.temperature < float("inf"):
        raise UserError(f"--temperature: got {args.temperature}, expected 0 or more")


def _is_chat(args: Namespace, text_model: TextModel) -> bool:
    """Return whether to treat the prompt as a chat message rather than as plain text."""
    if args.text_as == "message" and getattr(text_model.tokenizer, "chat_template", None) is None:
        raise UserError(
            "`--as message` needs a chat template, which this model does not have; use --as beginning to continue TEXT"
            " as plain text"
        )
    if args.text_as is None and text_model.has_inferred_inputs and text_model.inputs.is_chat:
        print_message(
            "TEXT is taken as a chat message, because the tokenizer has a chat template; to continue it as plain text,"
            " pass `--as beginning`"
        )
    return text_model.inputs.is_chat if args.text_as is None else bool(args.text_as == "message")
