"""Digests of the user's code and data, with which hosts that share no files compare their copies."""

from __future__ import annotations

import ast
import contextlib
import glob
import hashlib
import io
import itertools
import os
import re
import tokenize
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from pydantic import BaseModel

from gosgd.launch.errors import print_message
from gosgd.launch.jobs.imported_modules import ScriptCommand, imported_names, module_files, users_folders

_BLOCK_BYTES = 1 << 16
_BLOCKS = 64
"""Blocks that are read of a file, at even distances. So files of up to 4 MiB are compared completely."""
_LISTED_FILES = 2000
_READ_FILES = 32
"""Files of a folder whose contents are compared; of the others, only names and sizes are."""
_MOST_MODULES = 500
_OWN_PACKAGE = "gosgd"
"""In a checkout it lies beside the user's modules, and reading it would take seconds."""
_OF_SYSTEM = ("/dev/", "/etc/", "/proc/", "/sys/")
_OUTPUT = re.compile(r"(?<![a-z])(out(put)?|save|checkpoint|ckpt|snapshot|log|run|result|cache|tmp)s?(dir)?(?![a-z])")
"""Words in the names of files and options that are for what a program writes, which differs among hosts."""


class LocalFiles(BaseModel):
    """The files of a program on one host.

    Attributes:
        code: the digest of each module, by its path from the folder of the program.
        data: the digest of each file or folder, by the option or the text that names it.
    """

    code: dict[str, str] = {}
    data: dict[str, str] = {}

    @classmethod
    def of_script(cls, script: ScriptCommand) -> LocalFiles:
        """Return a script with the modules beside it that it imports, and the files that code or arguments name."""
        files = cls()
        if script.is_module:
            files._add_modules(Path.cwd(), [script.path, f"{script.path}.__main__"])
        else:
            folder = Path(script.path).resolve().parent
            files._add_modules(folder, files._add_source("the script", Path(script.path), package=[]))
        for before, word in itertools.pairwise(["", *script.arguments]):
            option, equals, value = word.partition("=")
            if equals:
                files._add_input(option, value)
            else:
                files._add_input(before if before.startswith("-") else word, word)
        return files

    @classmethod
    def of_components(cls, modules: Iterable[str], paths: Mapping[str, str]) -> LocalFiles:
        """Return the user's modules of a YAML job, and the paths of its settings."""
        files = cls()
        for module in modules:
            if module.partition(".")[0] != _OWN_PACKAGE:
                for folder in (Path.cwd(), *users_folders(module)):
                    files._add_modules(folder, [module])
        for key, path in paths.items():
            files._add_data(key, sorted(map(Path, glob.glob(os.path.expanduser(path)))))  # noqa: PTH111, PTH207
        return files

    def other_code(self, of_job: LocalFiles) -> list[str]:
        """Return the modules that differ. One that only one host has in its folder may be installed on the other."""
        return _differing(self.code, of_job.code)

    def warn_of_differences(self, of_job: LocalFiles) -> None:
        """Tell the user which files are not those of the job's first host."""
        for what, names in (("code", self.other_code(of_job)), ("data", _differing(self.data, of_job.data))):
            if names:
                print_message(
                    f"warning: this host has different {what} from the first host of the job, in {', '.join(names)};"
                    " all hosts train one model, so stop gosgd on this host unless the difference is intended"
                )

    def _add_modules(self, folder: Path, names: Iterable[str]) -> None:
        """Add the modules with these names that are in a folder, and all that they import from it."""
        waiting = list(names)
        while waiting and len(self.code) < _MOST_MODULES:
            for name, package in module_files(folder, waiting.pop()):
                if name not in self.code and package[:1] != [_OWN_PACKAGE]:
                    waiting += self._add_source(name, folder / name, package)

    def _add_source(self, name: str, path: Path, package: list[str]) -> list[str]:
        """Add one module and the files that its strings name. Return the names that it may import."""
        try:
            with tokenize.open(path) as file:
                text = file.read()
            tree = ast.parse(text)
        except (OSError, SyntaxError, ValueError):  # the worker that imports it reports this
            self.code[name] = "unreadable"
            return []
        self.code[name] = hashlib.sha256(_without_comments(text).encode()).hexdigest()
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                self._add_input(node.value, node.value)
        return imported_names(tree, package)

    def _add_input(self, name: str, text: str) -> None:
        """Add the file or folder that a string of the program names, unless the program seems to write it."""
        is_name = bool(text.strip("./ ")) and "\n" not in text and not text.endswith(".py")
        if is_name and not _OUTPUT.search(f"{name} {Path(text).name}".lower()):
            with contextlib.suppress(OSError, ValueError):  # not a possible path
                if not f"{text}/".startswith(_OF_SYSTEM) and Path(text).exists():
                    self._add_data(name, [Path(text)])

    def _add_data(self, name: str, paths: list[Path]) -> None:
        digest = hashlib.sha256()
        with contextlib.suppress(OSError):  # the worker that reads the files reports this
            files = list(itertools.islice(_files_in(paths), _LISTED_FILES))
            for index, (relative, file) in enumerate(files):
                size = file.stat().st_size
                digest.update(os.fsencode(f"{relative} {size}\n"))
                if index % -(-len(files) // _READ_FILES) == 0:
                    digest.update(_sample_of(file, size))
            if files:
                self.data[name] = digest.hexdigest()


def _differing(here: Mapping[str, str], there: Mapping[str, str]) -> list[str]:
    return sorted(name for name in here.keys() & there.keys() if here[name] != there[name])


def _without_comments(text: str) -> str:
    """Return code without comments and empty lines. Its syntax tree would depend on the version of Python."""
    lines = text.split("\n")
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.COMMENT:
            row, column = token.start
            lines[row - 1] = lines[row - 1][:column]
    return "\n".join(line.rstrip() for line in lines if line.strip())


def _files_in(paths: list[Path]) -> Iterator[tuple[str, Path]]:
    """Yield the regular files that are not hidden, in a fixed order, each with its path within a given folder."""
    for path in paths:
        if path.is_file():
            yield "", path
        for folder, folders, names in os.walk(path):
            folders[:] = sorted(name for name in folders if not name.startswith((".", "__pycache__")))
            for file in sorted(Path(folder, name) for name in names if not name.startswith(".")):
                if file.is_file():
                    yield str(file.relative_to(path)), file


def _sample_of(path: Path, size: int) -> bytes:
    """Return a small file, or blocks from all parts of a large one."""
    with path.open("rb") as file:
        if size <= _BLOCKS * _BLOCK_BYTES:
            return file.read(size)
        starts = [index * (size - _BLOCK_BYTES) // (_BLOCKS - 1) for index in range(_BLOCKS)]
        return b"".join(os.pread(file.fileno(), _BLOCK_BYTES, start) for start in starts)
