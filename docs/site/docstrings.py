"""Adapts signatures and docstrings to autodoc. Ours are plain text with formulas and indented examples."""

import inspect
import re

from sphinx.application import Sphinx
from sphinx.util.inspect import signature, stringify_signature

_CODE_OR_MARKUP = re.compile(r"(`[^`]*`)|[*|]|_\b")
_BEFORE_NAPOLEON = 400


def _escaped(line: str) -> str:
    return _CODE_OR_MARKUP.sub(lambda match: match[1] or f"\\{match[0]}", line)


def _adapt(app: Sphinx, kind: str, name: str, target: object, options: object, lines: list[str]) -> None:
    paragraphs = []
    for paragraph in "\n".join(lines).split("\n\n"):
        is_indented = paragraph.startswith("    ")
        paragraphs.append(f"::\n\n{paragraph}" if is_indented else _escaped(paragraph))
    lines[:] = "\n\n".join(paragraphs).split("\n")


def _constructor(app: Sphinx, kind: str, name: str, target: object, *others: object) -> tuple[str, None] | None:
    """Return the parameters of a class, or those of its base class if it only passes `*arguments` on."""
    for base in target.__mro__ if isinstance(target, type) else ():
        if "__init__" in vars(base):
            found = signature(vars(base)["__init__"], bound_method=True)
            if all(one.kind is not inspect.Parameter.VAR_POSITIONAL for one in found.parameters.values()):
                return stringify_signature(found, show_return_annotation=False, unqualified_typehints=True), None
    return None


def setup(app: Sphinx) -> None:
    """Adapt each docstring before its sections are parsed, and each signature of a class."""
    app.connect("autodoc-process-docstring", _adapt, priority=_BEFORE_NAPOLEON)
    app.connect("autodoc-process-signature", _constructor)
