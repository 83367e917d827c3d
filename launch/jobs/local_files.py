"""Hashes user code and data, so that hosts without a shared file system can compare their copies."""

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
from gosgd.launch.jobs.imported_modules import ScriptCommand, imported_names, module_files, user_import_roots
from gosgd.utils.checks import Checks

_BLOCK_BYTES = 1 << 16
_SAMPLED_BLOCKS = 64  # evenly spaced blocks hashed per file; files of up to 4 MiB are hashed in full
_MAX_LISTED_FILES = 2000
_MAX_HASHED_FILES = 32  # files per folder whose content is hashed; for the rest, only name and size are hashed
_MAX_MODULES = 500
_GOSGD_PACKAGE = "gosgd"  # excluded from hashing, since a source checkout would pass for user code and is slow to read
_SYSTEM_DIRS = ("/dev/", "/etc/", "/proc/", "/sys/")
_OUTPUT_NAME_PATTERN = re.compile(
    r"(?<![a-z])(out(put)?|save|checkpoint|ckpt|snapshot|log|run|result|cache|tmp)s?(dir)?(?![a-z])"
)
"""Matches file and option names that suggest program output, which is expected to differ between hosts."""


class LocalFiles(BaseModel):
    """Digests of a job's code and data on one host."""

    code: dict[str, str] = {}  # module digests, keyed by path relative to the import root
    data: dict[str, str] = {}  # file and folder digests, keyed by the option or string literal that refers to them

    @classmethod
    def from_script(cls, script: ScriptCommand) -> LocalFiles:
        """Hash a script, the sibling modules it imports, and the files referenced by its code or arguments."""
        files = cls()
        if script.is_module:
            files._hash_modules(Path.cwd(), [script.path, f"{script.path}.__main__"])
        else:
            folder = Path(script.path).resolve().parent
            files._hash_modules(folder, files._hash_source("the script", Path(script.path), package=[]))
        for previous_arg, argument in itertools.pairwise(["", *script.arguments]):
            option, separator, value = argument.partition("=")
            if separator:
                files._hash_if_input_path(option, value)
            else:
                files._hash_if_input_path(previous_arg if previous_arg.startswith("-") else argument, argument)
        return files

    @classmethod
    def from_components(cls, modules: Iterable[str], paths: Mapping[str, str]) -> LocalFiles:
        """Hash a YAML job's user modules and the data paths in its configuration."""
        files = cls()
        for module in modules:
            if module.partition(".")[0] != _GOSGD_PACKAGE:
                for folder in (Path.cwd(), *user_import_roots(module)):
                    files._hash_modules(folder, [module])
        for key, path in paths.items():
            files._hash_data_files(key, sorted(map(Path, glob.glob(os.path.expanduser(path)))))  # noqa: PTH111, PTH207
        return files

    def mismatched_modules(self, job_files: LocalFiles) -> list[str]:
        """Return the modules whose digests differ between two hosts, ignoring those that only one host has hashed."""
        return _mismatched_names(self.code, job_files.code)

    def check_same_code(self, job_files: LocalFiles, checks: Checks) -> None:
        if modules := self.mismatched_modules(job_files):
            checks.fail(
                "different_code",
                f"got different code on this host than on the first host of the job, in {', '.join(modules)}; expected"
                " copies of the first host's files, because all hosts train one model",
            )

    def warn_of_differences(self, job_files: LocalFiles) -> None:
        """Warn about code and data files that differ from the first host's."""
        for label, names in (
            ("code", self.mismatched_modules(job_files)),
            ("data", _mismatched_names(self.data, job_files.data)),
        ):
            if names:
                print_message(
                    f"warning: this host has different {label} from the first host of the job, in {', '.join(names)};"
                    " all hosts train one model, so stop gosgd on this host unless the difference is intended"
                )

    def _hash_modules(self, folder: Path, names: Iterable[str]) -> None:
        """Hash the named modules in `folder`, following their imports within that folder."""
        import_queue = list(names)
        while import_queue and len(self.code) < _MAX_MODULES:
            for name, package in module_files(folder, import_queue.pop()):
                if name not in self.code and package[:1] != [_GOSGD_PACKAGE]:
                    import_queue += self._hash_source(name, folder / name, package)

    def _hash_source(self, name: str, path: Path, package: list[str]) -> list[str]:
        """Hash a module and the files referenced by its string literals. Return the names that the module imports."""
        try:
            with tokenize.open(path) as file:
                source_code = file.read()
            tree = ast.parse(source_code)
        except OSError, SyntaxError, ValueError:  # the worker reports the error when it imports the file
            self.code[name] = "unreadable"
            return []
        self.code[name] = hashlib.sha256(_without_comments(source_code).encode()).hexdigest()
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                self._hash_if_input_path(node.value, node.value)
        return imported_names(tree, package)

    def _hash_if_input_path(self, name: str, text: str) -> None:
        """If `text` is the path of an existing file or folder, hash it unless its name suggests an output."""
        may_be_path = bool(text.strip("./ ")) and "\n" not in text and not text.endswith(".py")
        if may_be_path and not _OUTPUT_NAME_PATTERN.search(f"{name} {Path(text).name}".lower()):
            with contextlib.suppress(OSError, ValueError):  # the string is not a valid path
                if not f"{text}/".startswith(_SYSTEM_DIRS) and Path(text).exists():
                    self._hash_data_files(name, [Path(text)])

    def _hash_data_files(self, name: str, paths: list[Path]) -> None:
        digest = hashlib.sha256()
        with contextlib.suppress(OSError):  # the worker reports the error when it reads the files
            files = list(itertools.islice(_walk_files(paths), _MAX_LISTED_FILES))
            for index, (relative_path, file) in enumerate(files):
                size = file.stat().st_size
                digest.update(os.fsencode(f"{relative_path} {size}\n"))
                if index % -(-len(files) // _MAX_HASHED_FILES) == 0:
                    digest.update(_read_sampled_blocks(file, size))
            if files:
                self.data[name] = digest.hexdigest()


def _mismatched_names(local: Mapping[str, str], remote: Mapping[str, str]) -> list[str]:
    return sorted(name for name in local.keys() & remote.keys() if local[name] != remote[name])


def _without_comments(text: str) -> str:
    """Strip comments and blank lines before hashing. Hashing the AST instead would depend on the Python version."""
    lines = text.split("\n")
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.COMMENT:
            row, column = token.start
            lines[row - 1] = lines[row - 1][:column]
    return "\n".join(line.rstrip() for line in lines if line.strip())


def _walk_files(paths: list[Path]) -> Iterator[tuple[str, Path]]:
    """Yield (relative path, path) for each non-hidden regular file, in a deterministic order."""
    for path in paths:
        if path.is_file():
            yield "", path
        for folder, folders, names in os.walk(path):
            folders[:] = sorted(name for name in folders if not name.startswith((".", "__pycache__")))
            for file in sorted(Path(folder, name) for name in names if not name.startswith(".")):
                if file.is_file():
                    yield str(file.relative_to(path)), file


def _read_sampled_blocks(path: Path, size: int) -> bytes:
    """Read a small file in full, or evenly spaced blocks of a large file."""
    with path.open("rb") as file:
        if size <= _SAMPLED_BLOCKS * _BLOCK_BYTES:
            return file.read(size)
        offsets = [index * (size - _BLOCK_BYTES) // (_SAMPLED_BLOCKS - 1) for index in range(_SAMPLED_BLOCKS)]
        return b"".join(os.pread(file.fileno(), _BLOCK_BYTES, start) for start in offsets)
