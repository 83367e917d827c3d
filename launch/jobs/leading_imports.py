"""Finds the libraries that the user's modules import before any code of the user runs."""

import ast
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from gosgd.launch.jobs.imported_modules import imported_names, module_files, user_import_roots
from gosgd.launch.jobs.load_config import custom_components
from gosgd.trainers.config import RunConfig

_LAZY_IMPORTS = {"transformers": ("transformers.PreTrainedModel", "transformers.AutoModel")}
"""What a library imports only when the first model is built."""


def shared_libraries(run: RunConfig) -> list[str]:
    """Return the dotted names that the many processes of a simulated job can import once, before they are forked.

    The list ends at the user's first other statement, which could configure a later import, as `os.environ` does.
    """
    if run.simulate is None:
        return []
    visited: set[Path] = set()
    modules = [path.partition(":")[0] for _, path in custom_components(run)]
    names = list(takewhile(bool, (name for module in modules for name in _imports_in_order(module, visited))))
    lazy_names = [lazy for name in names for lazy in _LAZY_IMPORTS.get(name.partition(".")[0], ())]
    return list(dict.fromkeys([*names, *lazy_names]))


def _imports_in_order(name: str, visited: set[Path]) -> Iterator[str]:
    """Yield the libraries that importing `name` imports, and "" for each other statement of the user."""
    folders = [] if name.partition(".")[0] == "gosgd" else [Path.cwd(), *user_import_roots(name)]
    files = [(folder / file, package) for folder in folders for file, package in module_files(folder, name)]
    if not files:
        yield name.removesuffix(".*")
    for file, package in files:
        if file in visited:
            continue
        visited.add(file)
        try:
            tree = ast.parse(file.read_bytes())
        except OSError, SyntaxError, ValueError:  # the worker reports the error when it imports the file
            yield ""
            return
        for statement in tree.body[ast.get_docstring(tree) is not None :]:
            if isinstance(statement, ast.Import | ast.ImportFrom):
                for imported in imported_names(statement, package):
                    yield from _imports_in_order(imported, visited)
            else:
                yield ""
