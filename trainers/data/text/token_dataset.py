"""Datasets of pretokenized files, in the formats written by nanoGPT, llm.c and `np.save`."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA
from gosgd.trainers.data.files import split_names
from gosgd.trainers.data.files.folder_listing import expand_glob, list_folder, skipped_files
from gosgd.trainers.data.summary_line import name_list, pluralize, summary_line, validation_note
from gosgd.trainers.data.text.token_files import ConcatenatedTokens, inspect_file
from gosgd.trainers.data.text.token_sequences import MAX_BYTES_CHECKED, NextTokenConfig, NextTokenData
from gosgd.utils.errors import UserError

_TOKEN_FILE_SUFFIXES = (".bin", ".npy")


class TokensConfig(NextTokenConfig):
    """Pretokenized text in memory-mapped files."""

    name: Literal["tokens"] = "tokens"
    path: str = Field(
        min_length=1,
        description="file of token ids (.bin of nanoGPT or llm.c, or .npy), a folder of such files, or a pattern such"
        " as `fineweb_train_*.bin`",
    )
    dtype: Literal["uint16", "uint32"] | None = Field(
        default=None,
        description="dtype of the token ids in files without a header; null: determined from the first ids",
    )
    vocab_size: int | None = Field(
        default=None, ge=1, description="vocabulary size; null: the largest token id in the files + 1"
    )


@DATA.register(TokensConfig)
def tokens(config: TokensConfig) -> NextTokenData:
    """Load a dataset of memory-mapped token files."""
    train_files, test_files, skip_notes = _select_files(config)
    train = _concatenate_files(train_files, config.dtype)
    train_summary = f"{config.path}: {_describe_tokens(train)}"
    if test_files:
        test = _concatenate_files(test_files, config.dtype)
        test_note = f"held out: {name_list([path.name for path in test_files])} with {pluralize(len(test), 'token')}"
    else:
        train, test = train.split(len(train) - round(config.test_fraction * len(train)))
        test_note = f"held out: the last {len(test):,}"
    vocab_size = config.vocab_size or _infer_vocab_size(train, test)
    if config.held_out == "validation":
        train, test = train.split(len(train) - config.validation_size(len(train)))
        test_note += f"; {validation_note(f'the last {len(test):,} tokens')}"
    data = NextTokenData(config, train, test, vocab_size=vocab_size)
    data.summary = summary_line([train_summary, test_note], skip_notes)
    return data


def _select_files(config: TokensConfig) -> tuple[list[Path], list[Path], list[str]]:
    """Return the training files, the held-out files, which may be none, and descriptions of the skipped files."""
    path = Path(config.path).expanduser()
    files, skip_notes = _find_token_files(path)
    train, validation, test = _group_by_split(files)
    if config.test_path is not None:
        held_out_files, test_skip_notes = _find_token_files(Path(config.test_path).expanduser())
        _, val_matches, test_matches = _group_by_split(held_out_files)
        held_out_files = val_matches or test_matches or held_out_files
        skip_notes += test_skip_notes
    else:
        held_out_files = validation or test or _sibling_val_files(path)
    if len(files) > 1:  # a pattern such as *.bin also matches the held-out files
        held_out_paths = {file.resolve() for file in held_out_files}
        train = [file for file in train if file.resolve() not in held_out_paths] or train
    if unused_files := sorted(set(files) - set(train) - set(held_out_files)):
        skip_notes.append(f"{name_list([file.name for file in unused_files])} (not for training)")
    return train, held_out_files, skip_notes


def _find_token_files(path: Path) -> tuple[list[Path], list[str]]:
    """Return the token files that match a path or glob, and descriptions of any files skipped in a folder."""
    if path.is_dir():
        listing = list_folder(path, _TOKEN_FILE_SUFFIXES)
        if not listing.files:
            raise UserError(
                f"found no .bin or .npy files in {path}; name other files with a pattern such as {path / '*.tokens'}"
            )
        return listing.files, skipped_files(listing.others, listing.hidden)
    if files := _glob_files(path):
        return files, []
    raise UserError(f"found no file {path} (in {Path.cwd()}), expected token ids such as train.bin of nanoGPT")


def _glob_files(pattern: Path) -> list[Path]:
    return [path for path in expand_glob(pattern) if path.is_file()]


def _sibling_val_files(path: Path) -> list[Path]:
    """Find the validation files by replacing `train` with `val` in the last component of a path or glob."""
    val_path = path.parent / path.name.replace("train", "val")
    if val_path == path:
        return []
    return list_folder(val_path, _TOKEN_FILE_SUFFIXES).files if val_path.is_dir() else _glob_files(val_path)


def _group_by_split(files: Sequence[Path]) -> tuple[list[Path], list[Path], list[Path]]:
    """Group files into (train, validation, test) by path words such as `val`, ignoring words that all paths share."""
    folder = os.path.commonpath(files)
    words_per_file = [set(split_names.split_into_words(str(file.relative_to(folder)))) for file in files]
    common_words = set.intersection(*words_per_file)
    train, validation, test = [], [], []
    for file, file_words in zip(files, words_per_file, strict=True):
        distinctive_words = file_words - common_words
        if distinctive_words.intersection(split_names.TRAINING):
            train.append(file)
        elif distinctive_words.intersection(split_names.VALIDATION):
            validation.append(file)
        elif distinctive_words.intersection(split_names.TEST):
            test.append(file)
        else:
            train.append(file)
    if not train:
        return list(files), [], []
    return train, validation, test


def _concatenate_files(paths: Sequence[Path], dtype: str | None) -> ConcatenatedTokens:
    files = [inspect_file(path, dtype) for path in paths]
    raw_file_by_dtype = {file.dtype: file.path for file in files if not file.offset}
    if len(raw_file_by_dtype) > 1:
        dtype_list = " and ".join(f"{file_dtype} in {path}" for file_dtype, path in raw_file_by_dtype.items())
        raise UserError(
            f"the token files seem to have different types ({dtype_list}), expected the same type in all; set"
            " data.dtype"
        )
    return ConcatenatedTokens(files)


def _describe_tokens(tokens: ConcatenatedTokens) -> str:
    formats = sorted({f"{file.format}, {file.dtype.name}" for file in tokens.files})
    return f"{pluralize(len(tokens), 'token')} in {pluralize(len(tokens.files), 'file')} ({' and '.join(formats)})"


def _infer_vocab_size(train: ConcatenatedTokens, test: ConcatenatedTokens) -> int:
    if max(train.nbytes, test.nbytes) > MAX_BYTES_CHECKED:
        raise UserError(
            "data.vocab_size: got null for a file above 1 GiB, expected a number, such as 50257 for GPT-2, because"
            " a file of this size is not scanned for its largest token id"
        )
    return 1 + max(train.max(), test.max())
