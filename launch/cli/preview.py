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

from gosgd.launch.argument_parser import add_config, add_tokenizer, add_value
from gosgd.launch.errors import DONE, print_message
from gosgd.utils.errors import UserError, one_line

if TYPE_CHECKING:
    from gosgd.trainers.config import RunConfig
    from gosgd.trainers.data.base import Data
    from gosgd.trainers.hub.tokenizer import Tokenizer


def add_arguments(parser: ArgumentParser) -> None:
    add_config(parser)
    add_value(parser, "--samples", 5, "N", "number of samples to show, in file order")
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
    add_tokenizer(parser)


def run(given: Namespace) -> int:
    """Print the samples, and after them what was read and the warnings of the reader.

    Raises:
        UserError: the configuration is invalid, or the data cannot be read.
    """
    from gosgd.launch.jobs.load_config import locate_errors, read
    from gosgd.launch.tools.preview import check_images, preview
    from gosgd.launch.tools.shard_preview import describe_shards
    from gosgd.trainers.data.text.token_coding import choose_coding

    if given.samples < 1:
        raise UserError(f"--samples: got {given.samples}, expected 1 or more")
    coloured = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    with contextlib.redirect_stdout(sys.stderr):  # what the user's code prints must not become a part of the JSON
        loaded = read(given.config, given.overrides, given.workers)
        with locate_errors(loaded, "data"):
            data = _read(loaded.config, given.all)
            coding = choose_coding(given.tokenizer, _tokenizer(loaded.config, data), data.bytes_per_token == 1)
            found = preview(data, given.samples, coding.decode, coloured)
            shards = describe_shards(loaded.config, data)
    if given.json:
        print(json.dumps([dataclasses.asdict(sample) for sample in found.samples], indent=2), flush=True)
    else:
        print(found.page, end="\n\n", flush=True)
    if shards is not None:
        print(shards, end="\n\n", file=sys.stderr if given.json else sys.stdout, flush=True)
    if data.summary is not None:
        print(f"data: {one_line(data.summary)}", file=sys.stderr if given.json else sys.stdout, flush=True)
    for warning in [*data.warnings, *check_images(data, given.all)]:
        print_message(f"warning: {one_line(warning)}")
    return DONE


def _read(run: RunConfig, is_whole: bool) -> Data:
    """Read the data so that the values of a table can be recognized, and without keeping all images in memory."""
    from gosgd.trainers.data.text import TextConfig, text_preview
    from gosgd.trainers.run_data import data_of_run

    config = run.data
    if isinstance(config, TextConfig) and config.name == "text" and not is_whole and config.partition is None:
        return text_preview(config)
    # Decoding all images removes the damaged ones, which changes the shards.
    skipped = ("normalize", "in_memory") if config.partition is None else ("normalize",)
    changes = {name: False for name in skipped if name in type(config).model_fields}
    train = run.train.model_copy(update={"keep_encoding": False})  # its statistics would normalize the values
    return data_of_run(run.model_copy(update={"data": config.model_copy(update=changes), "train": train}))


def _tokenizer(run: RunConfig, data: Data) -> Tokenizer | None:
    """Return the tokenizer of the data. For ids of unknown origin, return the one that a pretrained model expects."""
    from gosgd.trainers.hub.tokenizer import load_tokenizer
    from gosgd.trainers.models.pretrained import PretrainedConfig

    has_unknown_ids = data.task == "language_model" and data.tokenizer is None and data.bytes_per_token != 1
    if has_unknown_ids and isinstance(run.model, PretrainedConfig):
        return load_tokenizer(run.model.path, run.model.trust_remote_code)
    return data.tokenizer
