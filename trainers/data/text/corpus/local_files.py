"""A corpus in local files: which files a path or pattern means, which are held out, and their documents."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from tqdm import tqdm

from gosgd.trainers.data.files.data_file import ArchiveError
from gosgd.trainers.data.files.folder_listing import is_hidden, matches, walk
from gosgd.trainers.data.files.formats import format_by_name, suffix_of
from gosgd.trainers.data.files.split_names import TEST, TRAINING, VALIDATION, words
from gosgd.trainers.data.text.corpus.cache import CACHE_TAG, progress_bar
from gosgd.trainers.data.text.corpus.columns import MissingColumnError
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile
from gosgd.trainers.data.text.corpus.document_types import Document, ReadOptions, ReadStats, Text
from gosgd.trainers.data.text.corpus.documents import documents_in
from gosgd.trainers.data.text.corpus.records import rows
from gosgd.utils.errors import UserError

HELD_OUT_SPLITS = (*VALIDATION, *TEST)
"""Names of held-out data. Of several, the first is used."""
_RUN = "config.resolved.yaml"
"""File that every run directory contains."""
_DESCRIPTION = re.compile(
    r"(readme|licen[sc]e|citation|changelog|notice)(\.(md|txt|rst|cff))?"
    r"|(dataset_infos?|dataset_dict|state)\.json|cache-\w+\.arrow",
    re.IGNORECASE,
)
"""Files that accompany a data set, including those that the library datasets writes."""
_PROSE_SUFFIXES = {".txt", ".text", ".md"}


@dataclass(frozen=True)
class LocalFiles:
    """The files of a corpus, in the order in which they are read.

    Attributes:
        kind: `file` if the user named one file. Several files are `records` if most of their bytes are in formats with
            columns, and otherwise `texts`, such as a repository of source code.
        skipped: the reason for each file that its name excludes.
    """

    name: str
    paths: Sequence[Path]
    kind: Literal["file", "records", "texts"]
    skipped: dict[Path, str] = field(default_factory=dict)

    def identity(self) -> Any:
        """Return what distinguishes this corpus from others."""
        return [self.name, str(Path.cwd()) if not Path(self.name).is_absolute() else None]

    def version(self) -> Any:
        """Return a value that changes whenever a file does."""
        states = [path.stat() for path in self.paths]
        changes = [(state.st_size, state.st_mtime_ns, state.st_ctime_ns) for state in states]
        return [list(map(str, self.paths)), changes, list(map(str, self.skipped))]

    def documents(self, options: ReadOptions, account: ReadStats) -> Iterator[Document]:
        """Read the documents of all files, with a progress bar.

        Raises:
            UserError: a file is damaged, is in another encoding, or lacks the column.
        """
        options = replace(options, is_data_set=self.kind != "texts")
        for path, reason in self.skipped.items():
            account.skip(reason, str(path))
        sizes = [path.stat().st_size for path in self.paths]
        with progress_bar(self.name, sum(sizes), "B") as bar:
            done = 0
            for path, size in zip(self.paths, sizes, strict=True):
                try:
                    file = CorpusFile(path, options, account)
                except ArchiveError:
                    if self.kind == "file":
                        raise
                    account.skip("archive of several files", str(path))
                else:
                    for document in self._documents_of(file, options, account):
                        if isinstance(document, Text):
                            document = Text(_with_progress(document, file, bar, done))
                        yield document
                        _advance(bar, done + file.position)
                done += size

    def _documents_of(self, file: CorpusFile, options: ReadOptions, account: ReadStats) -> Iterator[Document]:
        if not file.head:
            account.skip("file without content", str(file.path))
            return
        if file.format() != "text":
            try:
                yield from documents_in(rows(file, options, account), file.path, options, account)
            except UserError as error:
                if not self._tolerates(file, error, account):
                    raise
                if self.kind == "records":
                    account.skip("file without the column", str(file.path))
                    return
            else:
                account.files += 1
                return
        if file.is_binary and self.kind != "file":
            account.skip("file of binary data", str(file.path))
            return
        file.check_document()
        account.files += 1
        yield Text(file.blocks())

    def _tolerates(self, file: CorpusFile, error: UserError, account: ReadStats) -> bool:
        """Whether a file that cannot be read as rows is something else, such as the settings of a program."""
        if self.kind == "texts":
            # A .json file may have comments, and a .csv file may have no header.
            return isinstance(error, MissingColumnError) or (suffix_of(file.path) == ".json" and not account.columns)
        has_other_formats = any(format_by_name(path) != "text" and suffix_of(path) != ".json" for path in self.paths)
        return isinstance(error, MissingColumnError) and suffix_of(file.path) == ".json" and has_other_formats


def _with_progress(text: Text, file: CorpusFile, bar: tqdm[Any], done: int) -> Iterator[str]:
    for block in text.blocks:
        yield block
        _advance(bar, done + file.position)


def _advance(bar: tqdm[Any], position: int) -> None:
    if position > bar.n:
        bar.update(position - bar.n)


def find_files(name: str, options: ReadOptions) -> LocalFiles | None:
    """Return the files of a file, folder or pattern, or None if there is no such file or folder."""
    path = Path(name).expanduser()
    if path.is_file():
        return LocalFiles(str(path), [path], "file")
    found = matches(path)
    if not found:
        return None
    files = {file for match in found for file in (_files_in(match) if match.is_dir() else [match]) if file.is_file()}
    return _classified(str(path), sorted(files), options)


def _files_in(folder: Path) -> list[Path]:
    """Return all files except hidden ones and those of runs, whose logs grow in training."""
    return [path for path in walk(folder, markers=(_RUN, CACHE_TAG)) if not is_hidden(path)]


def _classified(name: str, paths: list[Path], options: ReadOptions) -> LocalFiles:
    """Decide whether files are a data set with columns, and leave out the files that accompany one."""
    if options.format == "text":
        return LocalFiles(name, paths, "texts")
    data = [path for path in paths if not _DESCRIPTION.fullmatch(path.name)]
    tables = {path for path in data if options.format is not None or format_by_name(path) != "text"}
    table_bytes = sum(path.stat().st_size for path in tables)
    other_bytes = sum(path.stat().st_size for path in data if path not in tables)
    if not tables or (options.column is None and table_bytes <= other_bytes):
        return LocalFiles(name, paths, "texts")
    kept = []
    skipped = {}
    for path in paths:
        if _DESCRIPTION.fullmatch(path.name):
            skipped[path] = "metadata file"
        elif path in tables or suffix_of(path) in _PROSE_SUFFIXES:
            kept.append(path)
        else:
            skipped[path] = "file of another format"
    return LocalFiles(name, kept, "records", skipped)


def held_out_beside(files: LocalFiles, options: ReadOptions) -> LocalFiles | None:
    """Return the files whose name has `val` in place of `train`, or None if there are none."""
    path = Path(files.name)
    if "train" not in path.name:
        return None
    for split in HELD_OUT_SPLITS if _has_splits(files, options) else ("val",):
        if found := find_files(str(path.with_name(path.name.replace("train", split))), options):
            return found
    return None


def split_by_names(files: LocalFiles, options: ReadOptions) -> tuple[LocalFiles, LocalFiles | None]:
    """Separate the held-out files of a folder or pattern that has files such as train-0.parquet and test-0.parquet."""
    if len(files.paths) < 2 or not _has_splits(files, options):
        return files, None
    root = os.path.commonpath([path.parent.absolute() for path in files.paths])
    splits = {path: _split_of(path.absolute().relative_to(root)) for path in files.paths}
    names = set(splits.values())
    held_out = next((split for split in HELD_OUT_SPLITS if split in names), None)
    # In a repository of source code, train.py and test_model.py are no splits.
    if held_out is None or "train" not in names or (files.kind == "texts" and None in names):
        return files, None
    training = [path for path, split in splits.items() if split in ("train", None)]
    unused = {path: "file of another split" for path, split in splits.items() if split not in ("train", None, held_out)}
    test = [path for path, split in splits.items() if split == held_out]
    train = replace(files, paths=training, skipped=files.skipped | unused)
    return train, LocalFiles(f"{files.name} ({held_out})", test, files.kind)


def _has_splits(files: LocalFiles, options: ReadOptions) -> bool:
    """Whether all usual names of splits count. Plain text on bytes keeps the batches of earlier releases."""
    return not options.as_bytes or (files.kind != "texts" and format_by_name(files.paths[0]) != "text")


def _split_of(relative: Path) -> str | None:
    for word in words(str(relative)):
        if word in TRAINING:
            return "train"
        if word in HELD_OUT_SPLITS:
            return word
    return None
