"""`gosgd preview`: show training samples as the model receives them.

examples:
  gosgd preview finetune model.path=HuggingFaceTB/SmolLM2-135M-Instruct data.path=chats.jsonl
  gosgd preview job.yaml --samples 10
  gosgd preview job.yaml --json
  gosgd preview digits data.partition='{name: dirichlet, alpha: 0.1}' --workers 8
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import sys
from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING

from gosgd.launch.argument_parser import add_config_arguments, add_option_with_default, add_tokenizer_option
from gosgd.launch.errors import DONE, print_message
from gosgd.utils.errors import UserError, one_line

if TYPE_CHECKING:
    from gosgd.trainers.config import RunConfig
    from gosgd.trainers.data.base import Data
    from gosgd.trainers.hub.tokenizer import Tokenizer


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser)
    add_option_with_default(parser, "--samples", 5, "N", "number of samples to show, in file order")
    parser.add_argument(
        "--json",
        action="store_true",
        help="print the samples as JSON, with the fields `text` and `trained` (the spans included in the loss)",
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help="check all the data instead of a subset: decode every image, or read and cache the whole text corpus",
    )
    parser.add_argument(
        "--workers",
        type=int,
        metavar="N",
        help="number of workers to split the data among with data.partition (default: run.workers)",
    )
    add_tokenizer_option(parser)


def run(args: Namespace) -> int:
    """Print the samples, followed by a dataset summary and any data warnings.

    Raises:
        UserError: the configuration is invalid, or the data cannot be read.
    """
    from gosgd.launch.inspection.preview import check_images, preview
    from gosgd.launch.inspection.shard_preview import describe_shards
    from gosgd.launch.jobs.load_config import locate_errors, read_run_config
    from gosgd.trainers.data.text.token_coding import choose_codec

    if args.samples < 1:
        raise UserError(f"--samples: got {args.samples}, expected 1 or more")
    use_color = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    with contextlib.redirect_stdout(sys.stderr):  # keep prints from user code out of the JSON output
        loaded_config = read_run_config(args.config, args.overrides, args.workers)
        loaded_config.config.require_built_in_trainer()
        with locate_errors(loaded_config, "data"):
            data = _load_data(loaded_config.config, args.all)
            codec = choose_codec(args.tokenizer, _find_tokenizer(loaded_config.config, data), data.bytes_per_token == 1)
            result = preview(data, args.samples, codec.decode, use_color)
            shard_table = describe_shards(loaded_config.config, data)
    if args.json:
        print(json.dumps([dataclasses.asdict(sample) for sample in result.samples], indent=2), flush=True)
    else:
        print(result.terminal_text, end="\n\n", flush=True)
    if shard_table is not None:
        print(shard_table, end="\n\n", file=sys.stderr if args.json else sys.stdout, flush=True)
    if data.summary is not None:
        print(f"data: {one_line(data.summary)}", file=sys.stderr if args.json else sys.stdout, flush=True)
    for warning in [*data.warnings, *check_images(data, args.all)]:
        print_message(f"warning: {one_line(warning)}")
    return DONE


def _load_data(run: RunConfig, read_all: bool) -> Data:
    """Load the data without normalization, so table values stay recognizable, and avoid caching images in memory."""
    from gosgd.trainers.data.text import TextConfig, text_preview
    from gosgd.trainers.run_data import load_run_data

    config = run.data
    if isinstance(config, TextConfig) and config.name == "text" and not read_all and config.partition is None:
        return text_preview(config)
    # In-memory loading drops corrupt images. Leave it on for partitioned data, so the per-worker counts match training.
    disabled_options = ("normalize", "in_memory") if config.partition is None else ("normalize",)
    overrides = {name: False for name in disabled_options if name in type(config).model_fields}
    train_cfg = run.train.model_copy(update={"keep_encoding": False})  # do not reuse saved normalization
    return load_run_data(run.model_copy(update={"data": config.model_copy(update=overrides), "train": train_cfg}))


def _find_tokenizer(run: RunConfig, data: Data) -> Tokenizer | None:
    """Return the dataset's tokenizer. For pre-tokenized data without one, use the pretrained model's tokenizer."""
    from gosgd.trainers.hub.tokenizer import load_tokenizer
    from gosgd.trainers.models.pretrained import PretrainedConfig

    needs_tokenizer = data.task == "language_model" and data.tokenizer is None and data.bytes_per_token != 1
    if needs_tokenizer and isinstance(run.model, PretrainedConfig):
        return load_tokenizer(run.model.path, run.model.trust_remote_code)
    return data.tokenizer
