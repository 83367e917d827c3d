"""On-disk cache of tokenized corpora. One process tokenizes a corpus, and all workers memory-map the result.

Each cache entry is a folder named by a hash of the corpus path and options. Its `about.json`, written last, holds a
hash of the tokenizer and of the source files' sizes and timestamps. If that hash changes, the entry is rebuilt.
"""

import contextlib
import dataclasses
import fcntl
import hashlib
import json
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any

import numpy.typing as npt

from gosgd.trainers.data.text.corpus.document_types import ReadStats
from gosgd.trainers.data.text.token_sequences import map_file
from gosgd.utils.atomic_files import make_private_dir, write_atomically
from gosgd.utils.errors import UserError

CACHE_DIR_ENV_VAR = "GOSGD_CACHE_DIR"
CACHE_TAG = "CACHEDIR.TAG"
"""Marker file that keeps the cache directory from being backed up or read as training text."""
_VERSION = 6
"""Cache format version. Increment it whenever the same input files would produce different arrays or warnings."""
_METADATA_FILE = "about.json"

Arrays = dict[str, npt.NDArray[Any]]
"""The flat arrays of a tokenized corpus by name: `tokens`, and for chats also `answers` (loss mask) and `index`."""
Tokenize = Callable[[ReadStats], Iterable[Arrays]]
"""A function that tokenizes a corpus and yields chunks to append to the cached arrays."""


def cache_folder() -> Path:
    if custom_dir := os.environ.get(CACHE_DIR_ENV_VAR):
        return Path(custom_dir).expanduser() / "corpora"
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 (pathlib raises an error for a user without a home)
    return Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache") / "gosgd" / "corpora"


def load_or_tokenize(identity: Any, version: Any, tokenize: Tokenize) -> tuple[Arrays, ReadStats]:
    """Memory-map a tokenized corpus from the cache, tokenizing it first if the entry is missing or stale.

    `identity` is the cache key, and `version` is a fingerprint of the content. Both must be JSON-serializable.
    """
    entry_dir, version_hash = _entry_path(identity), _json_digest(version)
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_lock_entry(entry_dir))
        except OSError as error:
            return _open_entry(entry_dir, version_hash) or _tokenize_with_cache_warning(tokenize, error)
        return _open_entry(entry_dir, version_hash) or _write_entry(entry_dir, version_hash, tokenize)


def look_up(identity: Any, version: Any) -> tuple[Arrays, ReadStats] | None:
    """Memory-map a cached corpus, or return None on a cache miss. This does not wait for a concurrent writer."""
    return _open_entry(_entry_path(identity), _json_digest(version))


def tokenize_uncached(tokenize: Tokenize) -> tuple[Arrays, ReadStats]:
    """Tokenize without the cache, into temporary files that are memory-mapped and then unlinked."""
    with tempfile.TemporaryDirectory(prefix="gosgd-corpus-") as folder:
        return _write_entry(Path(folder), "", tokenize)


def _entry_path(cache_key: Any) -> Path:
    return cache_folder() / _json_digest([_VERSION, cache_key])


def _json_digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]


@contextlib.contextmanager
def _lock_entry(entry_dir: Path) -> Iterator[None]:
    """Hold an exclusive lock on a cache entry. The OS releases the lock if its holder is killed."""
    tag_file = make_private_dir(entry_dir.parent) / CACHE_TAG
    if not tag_file.exists():
        tag_file.write_text("Signature: 8a477f597d28d172789f06886806bc55\n")
    with (make_private_dir(entry_dir) / "lock").open("w") as lock:
        with contextlib.suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _tokenize_with_cache_warning(tokenize: Tokenize, error: OSError) -> tuple[Arrays, ReadStats]:
    arrays, stats = tokenize_uncached(tokenize)
    stats.warn(
        "cache",
        f"cannot write to {cache_folder()} ({error.strerror}), so every worker reads the corpus again; set"
        f" {CACHE_DIR_ENV_VAR} to a writable folder",
    )
    return arrays, stats


def _open_entry(entry_dir: Path, version_hash: str) -> tuple[Arrays, ReadStats] | None:
    """Memory-map a cache entry. Return None if it is missing, stale or corrupt."""
    try:
        metadata = json.loads((entry_dir / _METADATA_FILE).read_text())
        if metadata["stamp"] != version_hash:
            return None
        arrays = {name: map_file(entry_dir / name, dtype) for name, (dtype, _) in metadata["arrays"].items()}
    except OSError, ValueError:
        return None
    if any(len(arrays[name]) != length for name, (_, length) in metadata["arrays"].items()):
        return None
    return arrays, ReadStats(**metadata["account"])


def _write_entry(entry_dir: Path, version_hash: str, tokenize: Tokenize) -> tuple[Arrays, ReadStats]:
    stats = ReadStats()
    _clear_entry(entry_dir)
    try:
        array_specs = _write_chunks(entry_dir, tokenize(stats))
        metadata = json.dumps({"stamp": version_hash, "arrays": array_specs, "account": dataclasses.asdict(stats)})
        write_atomically(entry_dir / _METADATA_FILE, lambda path: path.write_text(metadata))
    except BaseException as error:
        _clear_entry(entry_dir)
        if isinstance(error, OSError):
            raise UserError(
                f"cannot write the tokenized corpus to {entry_dir.parent} ({error.strerror}); free up disk space, or"
                f" set {CACHE_DIR_ENV_VAR} to another folder"
            ) from error
        raise
    return {name: map_file(entry_dir / name, dtype) for name, (dtype, _) in array_specs.items()}, stats


def _clear_entry(entry_dir: Path) -> None:
    """Unlink a cache entry's files. Overwriting them instead would corrupt a running job that memory-maps them."""
    (entry_dir / _METADATA_FILE).unlink(missing_ok=True)
    for path in entry_dir.iterdir():
        if path.name != "lock":
            path.unlink(missing_ok=True)


def _write_chunks(entry_dir: Path, chunks: Iterable[Arrays]) -> dict[str, tuple[str, int]]:
    """Append the chunks to one file per non-empty array, and return each array's dtype and length."""
    array_specs: dict[str, tuple[str, int]] = {}
    files: dict[str, IO[bytes]] = {}
    with contextlib.ExitStack() as stack:
        for chunk in chunks:
            for name, array in chunk.items():
                if not len(array):
                    continue
                if name not in files:
                    files[name] = stack.enter_context((entry_dir / name).open("wb"))
                    array_specs[name] = (array.dtype.str, 0)
                files[name].write(array.data)
                array_specs[name] = (array.dtype.str, array_specs[name][1] + len(array))
        for file in files.values():
            file.flush()
            os.fsync(file.fileno())
    return array_specs
