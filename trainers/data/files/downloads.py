"""Locates and downloads the files of public datasets."""

import fcntl
import hashlib
import logging
import os
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import IO
from urllib.error import HTTPError

from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

_TIMEOUT_SECONDS = 30.0
_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class RemoteFile:
    """A file to download. For an archive, `unpack(archive, folder)` extracts its contents."""

    url: str
    md5: str
    unpack: Callable[[Path, Path], None] | None = None


class MissingFilesError(UserError):
    """Dataset files are missing. `search_details` lists the searched paths; `home` is the download page."""

    def __init__(self, search_details: str, home: str) -> None:
        super().__init__(f"{search_details}\nget the files from {home} and set data.root, or set data.download=true")
        self.search_details, self.home = search_details, home


@dataclass(frozen=True)
class PublishedDataset:
    """The file names, download URLs and search folders of a public dataset."""

    name: str
    folders: tuple[str, ...]  # subfolders of `data.root` to search; downloads go to the first one
    home: str  # the dataset's home page, shown in the error about missing files
    files: dict[str, RemoteFile]
    gzipped: bool = False  # whether the files may also have the suffix `.gz`

    def locate(self, root: str, download: bool) -> dict[str, Path]:
        """Find each file, and download missing ones if `download` is True."""
        root_dir = Path(root).expanduser()
        folders = [root_dir, *(root_dir / folder for folder in self.folders)]
        if download and any(self._find_file(folders, name) is None for name in self.files):
            with _download_lock(folders[1]):
                for name, remote in self.files.items():
                    if self._find_file(folders, name) is None:
                        _download_and_unpack(remote, folders[1])
        paths = {name: path for name in self.files if (path := self._find_file(folders, name)) is not None}
        missing_names = [name + "[.gz]" * self.gzipped for name in self.files if name not in paths]
        if missing_names:
            others_note = f" (and {len(missing_names) - 1} more)" if len(missing_names) > 1 else ""
            searched = ", ".join(map(str, folders))
            raise MissingFilesError(
                f"{self.name}: found no {missing_names[0]}{others_note}; looked in {searched}", self.home
            )
        return paths

    def _find_file(self, folders: Sequence[Path], name: str) -> Path | None:
        file_names = (name, f"{name}.gz") if self.gzipped else (name,)
        candidates = (folder / file_name for folder in folders for file_name in file_names)
        return next((path for path in candidates if path.is_file()), None)


@contextmanager
def _download_lock(folder: Path) -> Iterator[None]:
    """Lock that lets only one worker of this host download at a time."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        # O_NOFOLLOW: in a shared folder, another user could plant a symlink to a file that must not be overwritten.
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        lock = os.fdopen(os.open(folder / ".download.lock", flags, 0o666), "w")
    except OSError as error:
        raise UserError(f"cannot download to {folder}: {error.strerror}; set data.root to a writable folder") from error
    with lock:
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def write_shared(path: Path, write: Callable[[IO[bytes]], object]) -> None:
    """Write a file atomically with default (umask) permissions, because several users may share the folder."""

    def write_with_umask(temp_path: Path) -> None:
        temp_path.unlink()
        with temp_path.open("xb") as file:
            write(file)

    for temp_path in path.parent.glob(f".{path.name}.[0-9]*"):  # temporary files left by killed downloads
        temp_path.unlink()
    write_atomically(path, write_with_umask)


def _download_and_unpack(remote: RemoteFile, folder: Path) -> None:
    name = remote.url.rsplit("/", 1)[1]
    _log.info("downloading %s to %s", remote.url, folder)
    try:
        if remote.unpack is None:
            write_shared(folder / name, partial(_download, remote))
            return
        archive = folder / f"{name}.part"  # deleted below, so it must not be the name of the user's own copy
        try:
            write_shared(archive, partial(_download, remote))
            remote.unpack(archive, folder)
        finally:
            archive.unlink(missing_ok=True)
    except (OSError, HTTPException) as error:
        if isinstance(error, HTTPError):
            error.close()  # it holds the response
        raise UserError(f"cannot download {remote.url}: {error}; get it by other means and set data.root") from error


def _download(remote: RemoteFile, file: IO[bytes]) -> None:
    digest = hashlib.md5(usedforsecurity=False)
    with urllib.request.urlopen(remote.url, timeout=_TIMEOUT_SECONDS) as response:
        while chunk := response.read(_CHUNK_BYTES):
            digest.update(chunk)
            file.write(chunk)
    if digest.hexdigest() != remote.md5:
        raise UserError(f"{remote.url}: got a file with md5 {digest.hexdigest()}, expected {remote.md5}; try again")
