"""Shows the first samples of a data set: decoded tokens, the rows of a table, or the classes of images."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import numpy as np
from torch import Tensor

from gosgd.launch.output import table
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import IGNORE_INDEX, Batch, get_inputs, get_targets
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.summary_line import pluralize
from gosgd.utils.common_prefix import common_prefix_length
from gosgd.utils.errors import clip, one_line

_LOSS_MARKERS = ("⟦", "⟧")
_COLORED_LOSS_MARKERS = ("\x1b[32m⟦", "⟧\x1b[0m")
_CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters, which are escaped because they could move the terminal cursor and hide part of a sample."""
_FEATURES_SHOWN = 30
_VALUES_SHOWN = 8
_IMAGES_CHECKED = 10_000


@dataclass
class Sample:
    """One training sample, as printed by `gosgd preview --json`."""

    text: str  # the model's input
    trained: list[str]  # training targets: the spans of `text` included in the loss, or a class label


class Preview(NamedTuple):
    """A data preview, as structured samples for `--json` and as text for the terminal."""

    samples: list[Sample]
    terminal_text: str


def preview(data: Data, count: int, decode: Callable[[list[int]], str], use_color: bool) -> Preview:
    """Preview the first `count` training samples or, for an image dataset, the sample count of each class.

    Args:
        decode: converts token IDs to text.
        use_color: whether to use ANSI colours.
    """
    if data.task == "language_model":
        return _preview_sequences(
            list(data.first_samples(count)), decode, _COLORED_LOSS_MARKERS if use_color else _LOSS_MARKERS
        )
    if data.feature_names:
        return _preview_table(data, count)
    if len(data.shape) == 3 and isinstance(data, MapStyleData) and (counts := data.class_counts()):
        return _preview_image_classes(data, *counts)
    return _preview_tensors(list(data.first_samples(count)))


def check_images(data: Data, check_all: bool) -> list[str]:
    """Decode all image files, or an evenly spaced subset, and return a warning for each unreadable file."""
    splits = data.image_files() if isinstance(data, MapStyleData) else []
    num_images = sum(map(len, splits))
    stride = 1 if check_all else -(-num_images // _IMAGES_CHECKED)
    problems = [error for files in splits for error in files.find_unreadable(range(0, len(files), stride)).values()]
    warnings = [f"checked only 1 in {stride} of the {num_images:,} images; --all checks each"] if stride > 1 else []
    return warnings + [f"{problem}; training skips it or uses a grey image, so remove it" for problem in problems]


def _preview_sequences(batches: list[Batch], decode: Callable[[list[int]], str], markers: tuple[str, str]) -> Preview:
    samples = []
    paragraphs = [f"The tokens between {_LOSS_MARKERS[0]} and {_LOSS_MARKERS[1]} count in the loss."]
    for number, batch in enumerate(batches, 1):
        ids, loss_mask = _tokens_and_loss_mask(batch)
        spans = _loss_spans(ids, loss_mask, decode)
        samples.append(Sample("".join(text for text, _ in spans), [text for text, in_loss in spans if in_loss]))
        marked_text = "".join(
            _escape_control_chars(text).join(markers) if in_loss else _escape_control_chars(text)
            for text, in_loss in spans
        )
        paragraphs.append(
            f"--- sample {number}: {pluralize(len(ids), 'token')}, {sum(loss_mask):,} in the loss\n{marked_text}"
        )
    return Preview(samples, "\n\n".join(paragraphs))


def _tokens_and_loss_mask(batch: Batch) -> tuple[list[int], list[bool]]:
    """Return the token IDs and the loss mask of a single-sequence batch. The first token is never a target."""
    targets = get_targets(batch)[0].tolist()
    if isinstance(batch, dict):  # Hugging Face format, in which the model shifts the labels
        ids = batch["input_ids"][0].tolist()
        targets = targets[1:]
    else:
        ids = batch[0][0].tolist()
        if targets[-1] == IGNORE_INDEX:
            targets.pop()
        else:
            ids.append(targets[-1])
    return ids, [False, *(target != IGNORE_INDEX for target in targets)]


def _loss_spans(ids: list[int], loss_mask: list[bool], decode: Callable[[list[int]], str]) -> list[tuple[str, bool]]:
    """Split the decoded text into spans that are included in or excluded from the loss.

    Spans cannot be decoded separately, because tokenizers drop a leading space and split multi-byte characters.
    """
    text = decode(ids)
    spans = []
    num_tokens = 0
    start = 0
    for in_loss, group in groupby(loss_mask):
        num_tokens += len(list(group))
        end = max(start, common_prefix_length(text, decode(ids[:num_tokens])))
        spans.append((text[start:end], in_loss))
        start = end
    return spans


def _escape_control_chars(text: str) -> str:
    return _CONTROL_CHARS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def _preview_table(data: Data, count: int) -> Preview:
    """Preview tabular data with one column per sample, because the features would not fit across a terminal."""
    samples = []
    heading = "class" if data.class_names else "target"
    columns = [["feature", *(clip(one_line(name), 40) for name in data.feature_names), heading]]
    for number, (features, target) in enumerate(data.first_samples(count), 1):
        values = [_format_number(value) for value in features[0].numpy()]
        name = data.class_names[int(target)] if data.class_names else _format_number(target.numpy()[0])
        samples.append(Sample(", ".join(map(": ".join, zip(data.feature_names, values, strict=True))), [name]))
        columns.append([f"sample {number}", *values, clip(one_line(name), 40)])
    rows = [list(row) for row in zip(*columns, strict=True)]
    if (num_hidden := len(data.feature_names) - _FEATURES_SHOWN) > 0:
        rows[1 + _FEATURES_SHOWN : -1] = [[f"({num_hidden:,} more; see --json)", *[""] * len(samples)]]
    return Preview(samples, f"{table(rows)}\n\nThe values are those before data.normalize.")


def _format_number(value: np.generic) -> str:
    return str(value).removesuffix(".0")  # NumPy prints only the significant digits of a float32


def _preview_image_classes(data: Data, train_counts: list[int], eval_counts: list[int]) -> Preview:
    shape = " x ".join(map(str, data.shape))
    samples = []
    rows = [["class", "number", "training", "held out"]]
    for label in range(data.classes):
        name = data.class_names[label] if data.class_names else str(label)
        samples.append(
            Sample(f"{train_counts[label]} training and {eval_counts[label]} held-out images of {shape}", [name])
        )
        rows.append([one_line(name), str(label), f"{train_counts[label]:,}", f"{eval_counts[label]:,}"])
    return Preview(samples, f"{table(rows)}\n\nThe model gets images of {shape} (channels x height x width).")


def _preview_tensors(batches: list[Batch]) -> Preview:
    samples = [
        Sample(_describe_tensors(get_inputs(batch)), [_describe_tensors(get_targets(batch))]) for batch in batches
    ]
    paragraphs = [
        f"--- sample {number}\ninput:  {sample.text}\ntarget: {sample.trained[0]}"
        for number, sample in enumerate(samples, 1)
    ]
    return Preview(samples, "\n\n".join(paragraphs))


def _describe_tensors(tensors: Tensor | tuple[Tensor, ...] | dict[str, Tensor]) -> str:
    """Format the dtype, shape and first values of each tensor in a single-sample batch."""
    if isinstance(tensors, dict):
        return "; ".join(f"{name} {_describe_tensors(tensor)}" for name, tensor in tensors.items())
    if isinstance(tensors, tuple):
        return "; ".join(map(_describe_tensors, tensors))
    first_values = tensors.flatten()[:_VALUES_SHOWN].tolist()
    values = [str(value) if isinstance(value, int) else f"{value:.4g}" for value in first_values]
    if tensors.numel() > _VALUES_SHOWN:
        values.append("...")
    return f"{str(tensors.dtype).removeprefix('torch.')} {list(tensors.shape[1:])}: {' '.join(values)}"
