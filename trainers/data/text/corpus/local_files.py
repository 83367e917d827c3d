"""Corpora in local files: file discovery, detection of held-out splits, and document reading."""

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from tqdm import tqdm

from gosgd.trainers.data.files.data_file import ArchiveError
from gosgd.trainers.data.files.folder_listing import expand_glob, is_hidden, walk
from gosgd.trainers.data.files.formats import PROSE_SUFFIXES, data_suffix, format_by_name
from gosgd.trainers.data.files.split_names import TEST, TRAINING, VALIDATION, split_into_words
from gosgd.trainers.data.text.corpus.cache import CACHE_TAG
from gosgd.trainers.data.text.corpus.columns import MissingColumnError
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile
from gosgd.trainers.data.text.corpus.document_types import Document, ReadOptions, ReadStats, Text
from gosgd.trainers.data.text.corpus.documents import rows_to_documents
from gosgd.trainers.data.text.corpus.records import read_rows
from gosgd.utils.errors import UserError
from gosgd.utils.progress_bars import progress_bar

HELD_OUT_SPLITS = (*VALIDATION, *TEST)
"""Names of held-out splits, in order of preference."""
_RUN_MARKER_FILE = "config.resolved.yaml"
"""A folder that contains this file is the output of a training run, and is not read as training text."""
_METADATA_FILE_PATTERN = re.compile(
    r"(readme|licen[sc]e|citation|changelog|notice)(\.(md|txt|rst|cff))?"
    r"|(dataset_infos?|dataset_dict|state)\.json|cache-\w+\.arrow",
    re.IGNORECASE,
)
"""Matches dataset metadata files, including the files written by the `datasets` library."""


@dataclass(frozen=True)
class LocalFiles:
    """The files of a corpus, in the order in which they are read.

    Attributes:
        kind: `file` for a single file, `records` for files that are mostly (by size) JSON, CSV, Parquet or Arrow, and
            `texts` for mostly plain text, such as a source code repository.
        skipped: maps each excluded file, such as a README, to the reason for excluding it.
    """

    name: str
    paths: Sequence[Path]
    kind: Literal["file", "records", "texts"]
    skipped: dict[Path, str] = field(default_factory=dict)

    def identity(self) -> Any:
        """Return the key under which the tokens of these files are cached on disk."""
        return [self.name, str(Path.cwd()) if not Path(self.name).is_absolute() else None]

    def version(self) -> Any:
        """Return a cache fingerprint that changes whenever any of the files changes."""
        file_stats = [path.stat() for path in self.paths]
        fingerprints = [(file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ctime_ns) for file_stat in file_stats]
        return [list(map(str, self.paths)), fingerprints, list(map(str, self.skipped))]

    def documents(self, options: ReadOptions, stats: ReadStats) -> Iterator[Document]:
        """Read the documents of all files, with a progress bar."""
        options = replace(options, is_data_set=self.kind != "texts")
        for path, reason in self.skipped.items():
            stats.skip(reason, str(path))
        file_sizes = [path.stat().st_size for path in self.paths]
        with progress_bar(f"tokenizing {self.name}", sum(file_sizes), "B") as bar:
            bytes_done = 0
            for path, size in zip(self.paths, file_sizes, strict=True):
                try:
                    file = CorpusFile(path, options)
                except ArchiveError:
                    if self.kind == "file":
                        raise
                    stats.skip("archive of several files", str(path))
                else:
                    for document in self._read_documents(file, options, stats):
                        if isinstance(document, Text):
                            document = Text(_with_progress(document, file, bar, bytes_done))
                        yield document
                        _advance_progress(bar, bytes_done + file.position)
                bytes_done += size

    def _read_documents(self, file: CorpusFile, options: ReadOptions, stats: ReadStats) -> Iterator[Document]:
        if not file.head:
            stats.skip("file without content", str(file.path))
            return
        if file.format() != "text":
            try:
                yield from rows_to_documents(read_rows(file, options, stats), file.path, options, stats)
            except UserError as error:
                if not self._can_ignore_error(file, error, stats):
                    raise
                if self.kind == "records":
                    stats.skip("file without the column", str(file.path))
                    return
            else:
                stats.files += 1
                return
        if file.is_binary and self.kind != "file":
            stats.skip("file of binary data", str(file.path))
            return
        stats.files += 1
        yield Text(file.blocks())

    def _can_ignore_error(self, file: CorpusFile, error: UserError, stats: ReadStats) -> bool:
        """Return whether a file that failed to parse as dataset rows is probably something else, such as a config."""
        if self.kind == "texts":
            # In a source tree, JSON with comments or CSV without a header is normal, and is read as plain text.
            return isinstance(error, MissingColumnError) or (data_suffix(file.path) == ".json" and not stats.columns)
        has_other_formats = any(format_by_name(path) != "text" and data_suffix(path) != ".json" for path in self.paths)
        return isinstance(error, MissingColumnError) and data_suffix(file.path) == ".json" and has_other_formats


def _with_progress(text: Text, file: CorpusFile, bar: tqdm[Any], bytes_done: int) -> Iterator[str]:
    for block in text.blocks:
        yield block
        _advance_progress(bar, bytes_done + file.position)


def _advance_progress(bar: tqdm[Any], position: int) -> None:
    if position > bar.n:
        bar.update(position - bar.n)


def find_files(name: str, options: ReadOptions) -> LocalFiles | None:
    """Resolve a file, folder or glob pattern to corpus files, or return None if nothing matches."""
    path = Path(name).expanduser()
    if path.is_file():
        return LocalFiles(str(path), [path], "file")
    paths = expand_glob(path)
    if not paths:
        return None
    files = {file for match in paths for file in (_list_files(match) if match.is_dir() else [match]) if file.is_file()}
    return _classify_files(str(path), sorted(files), options)


def _list_files(folder: Path) -> list[Path]:
    """List files recursively, skipping hidden files, caches and run directories, whose logs change during training."""
    return [path for path in walk(folder, markers=(_RUN_MARKER_FILE, CACHE_TAG)) if not is_hidden(path)]


def _classify_files(name: str, paths: list[Path], options: ReadOptions) -> LocalFiles:
    """Classify the files as plain texts or a structured dataset (JSON, CSV, ...). For the latter, skip READMEs etc."""
    if options.format == "text":
        return LocalFiles(name, paths, "texts")
    data_files = [path for path in paths if not _METADATA_FILE_PATTERN.fullmatch(path.name)]
    record_files = {path for path in data_files if options.format is not None or format_by_name(path) != "text"}
    table_bytes = sum(path.stat().st_size for path in record_files)
    other_bytes = sum(path.stat().st_size for path in data_files if path not in record_files)
    if not record_files or (options.column is None and table_bytes <= other_bytes):
        return LocalFiles(name, paths, "texts")
    kept_paths = []
    skip_reasons = {}
    for path in paths:
        if _METADATA_FILE_PATTERN.fullmatch(path.name):
            skip_reasons[path] = "metadata file"
        elif path in record_files or data_suffix(path) in PROSE_SUFFIXES:
            kept_paths.append(path)
        else:
            skip_reasons[path] = "file of another format"
    return LocalFiles(name, kept_paths, "records", skip_reasons)


def find_held_out_siblings(files: LocalFiles, options: ReadOptions) -> LocalFiles | None:
    """Find the held-out files by replacing `train` in the name with a split name such as `val`; None if absent."""
    path = Path(files.name)
    if "train" not in path.name:
        return None
    for split in HELD_OUT_SPLITS if _detects_split_names(files, options) else ("val",):
        if held_out_files := find_files(str(path.with_name(path.name.replace("train", split))), options):
            return held_out_files
    return None


def split_by_names(files: LocalFiles, options: ReadOptions) -> tuple[LocalFiles, LocalFiles | None]:
    """Split files into (training, held-out or None) by names such as train-0.parquet and test-0.parquet."""
    if len(files.paths) < 2 or not _detects_split_names(files, options):
        return files, None
    root = os.path.commonpath([path.parent.absolute() for path in files.paths])
    splits = {path: _infer_split(path.absolute().relative_to(root)) for path in files.paths}
    names = set(splits.values())
    test_split = next((split for split in HELD_OUT_SPLITS if split in names), None)
    # In a source code repository, names such as train.py and test_model.py do not indicate splits.
    if test_split is None or "train" not in names or (files.kind == "texts" and None in names):
        return files, None
    train_paths = [path for path, split in splits.items() if split in ("train", None)]
    skip_reasons = {
        path: "file of another split" for path, split in splits.items() if split not in ("train", None, test_split)
    }
    test_paths = [path for path, split in splits.items() if split == test_split]
    train = replace(files, paths=train_paths, skipped=files.skipped | skip_reasons)
    return train, LocalFiles(f"{files.name} ({test_split})", test_paths, files.kind)


def _detects_split_names(files: LocalFiles, options: ReadOptions) -> bool:
    """Return whether files named like `test` are held out automatically.

    This is off for plain text with the byte tokenizer, so that runs from earlier releases keep their train/test split.
    """
    return not options.as_bytes or (files.kind != "texts" and format_by_name(files.paths[0]) != "text")


def _infer_split(relative_path: Path) -> str | None:
    for word in split_into_words(str(relative_path)):
        if word in TRAINING:
            return "train"
        if word in HELD_OUT_SPLITS:
            return word
    return None
