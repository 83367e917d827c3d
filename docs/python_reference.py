"""Reference of the Python interface, from the signatures and docstrings in the source files.

griffe reads the files without importing them, so the page needs neither transformers nor Lightning. The exported names
come from `__all__`. Only the names for authors of components are listed here.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import griffe

_ROOT = Path(__file__).parent.parent
_WIDTH = 100
"""Longest signature that is written on one line."""
_INTRODUCTION = """\
# Python reference

Generated from the docstrings by `python -m docs.generate`; do not edit this page.

[Your own components](own_components.md#a-training-loop) shows these names in a training loop, and the
[glossary](glossary.md) explains the terms. The `options` of a method or a regularizer are its keys in the
[configuration](configuration.md). Invalid arguments raise `UserError`, a subclass of `ValueError`.
"""
_CALLBACKS = [
    "gosgd.trainers.integrations.transformers.GossipCallback",
    "gosgd.trainers.integrations.lightning.GossipCallback",
]
_AUTHORS = "For authors of a method"
_FOR_AUTHORS = [
    "gosgd.gossip.methods.method_config.MethodConfig",
    "gosgd.gossip.communication_matrices.Rule",
    "gosgd.gossip.communication_matrices.Together",
    "gosgd.gossip.communication_matrices.WithCenter",
    "gosgd.gossip.communication_matrices.WithPeer",
    "gosgd.gossip.communication_matrices.Average",
    "gosgd.gossip.communication_matrices.Merge",
    "gosgd.gossip.communication_matrices.Elastic",
    "gosgd.gossip.communication_matrices.Mix",
    "gosgd.gossip.methods.collective.Collective",
    "gosgd.gossip.methods.server_based.ServerBased",
    "gosgd.gossip.membership.job_view.JobView",
]
_IN_A_LOOP = {
    "steps",
    "job_step",
    "mass",
    "holds_consensus",
    "wrap",
    "overlap",
    "start",
    "step",
    "answer",
    "close",
    "abandon",
    "progress",
    "total_steps",
    "stats",
    "state_dict",
    "load_state_dict",
    "record",
}
"""Members of `Exchange` that a training loop uses. The others are described for authors of a method."""
_PROTECTED = ["_leave", "_stay", "_weights_ready", "_record_move", "_open_transport", "_coordination"]
"""Protected methods of `Exchange` that subclasses override or call."""
_CALLED_BY_TORCH = {"get_extra_state", "set_extra_state"}

_Members = dict[str, str | griffe.Function]
"""Members of a class by name: the description of an attribute, or a method."""


class _Entry(NamedTuple):
    """A documented object, and the name under which users import it."""

    name: str
    target: griffe.Object


@cache
def page() -> str:
    """Return the content of reference.md."""
    package = griffe.load("gosgd", search_paths=[_ROOT / "src"], docstring_parser="google", allow_inspection=False)
    assert isinstance(package, griffe.Module)
    exported = _exported(package)
    methods = [entry for entry in exported if _is_method(entry.target)]
    chapters = {
        "Training loops": [entry for entry in exported if entry not in methods],
        "Exchange methods": methods,
        "Regularizers on activations": _exported(package["regularizers"]),
        "Callbacks": _named(package, _CALLBACKS),
        _AUTHORS: _named(package, _FOR_AUTHORS),
    }
    parts = [_INTRODUCTION.strip(), _contents(chapters)]
    for title, entries in chapters.items():
        parts.append(f"## {title}")
        if title == _AUTHORS:
            parts.extend(_describe_subclassing(package["gossip.methods.base.Exchange"]))
        for entry in entries:
            parts.extend(_describe(entry))
    return "\n\n".join(part for part in parts if part) + "\n"


# ---- what the page contains


def _resolved(member: griffe.Object | griffe.Alias) -> griffe.Object:
    return member.final_target if isinstance(member, griffe.Alias) else member


def _exported(module: griffe.Module) -> list[_Entry]:
    """Return the objects in a module's `__all__`, except modules: first functions, then classes, then the others."""
    entries = [_Entry(f"{module.path}.{name}", _resolved(module[str(name)])) for name in module.exports or []]
    entries = [entry for entry in entries if not entry.target.is_module]
    return sorted(entries, key=lambda entry: (not entry.target.is_function, not entry.target.is_class))


def _named(package: griffe.Module, names: Iterable[str]) -> list[_Entry]:
    return [_Entry(name, _resolved(package[name.removeprefix("gosgd.")])) for name in names]


def _is_method(target: griffe.Object) -> bool:
    """Return whether an object is a subclass of `Exchange`."""
    return isinstance(target, griffe.Class) and any(base.name == "Exchange" for base in target.mro())


def _contents(chapters: dict[str, list[_Entry]]) -> str:
    lines = ["| topic | names |", "| --- | --- |"]
    for title, entries in chapters.items():
        links = [f"[`{_heading(entry)}`](#{_heading(entry).lower().replace('.', '')})" for entry in entries]
        lines.append(f"| {title} | {', '.join(links)} |")
    return "\n".join(lines)


def _heading(entry: _Entry) -> str:
    """Return the short name of an entry. The callbacks have the same name, so they keep that of their module."""
    words = entry.name.split(".")
    return ".".join(words[-2:]) if entry.name in _CALLBACKS else words[-1]


# ---- one entry


def _describe(entry: _Entry) -> Iterator[str]:
    """Yield the paragraphs of an entry."""
    target = entry.target
    assert isinstance(target.filepath, Path)
    source = target.filepath.resolve().relative_to(_ROOT.resolve())
    yield f"### {_heading(entry)}"
    yield f"```python\n{_signature(entry)}\n```"
    yield " ".join(_origin(entry, source))
    yield from _paragraphs(_documented(target))
    if isinstance(target, griffe.Class):
        members = _own_members(target)
        if target.name == "Exchange":
            members = {name: text for name, text in members.items() if name in _IN_A_LOOP}
        yield from _describe_members(members)


def _origin(entry: _Entry, source: Path) -> Iterator[str]:
    """Yield sentences about the base class, the page of the manual and the source file of an entry."""
    target = entry.target
    if isinstance(target, griffe.Class) and entry.name not in _CALLBACKS:
        for base in target.resolved_bases[:1]:
            yield f"Subclass of `{base.name}`."
    manual = f"{source.parent.name}/{source.stem}.md"
    if (_ROOT / "docs" / manual).exists():
        yield f"Options and formulas: [{source.stem}]({manual})."
    yield f"Source: [{source}](../{source})."


def _documented(target: griffe.Object) -> griffe.Object:
    """Return the object itself, or its class if it is a constant without a docstring."""
    if isinstance(target, griffe.Attribute) and not target.docstring and isinstance(target.value, griffe.ExprCall):
        return _resolved(target.modules_collection[target.value.canonical_path])
    return target


def _describe_subclassing(exchange: griffe.Class) -> Iterator[str]:
    """Yield the members of `Exchange` that only its subclasses and trainers need."""
    yield "### Subclasses of Exchange"
    yield (
        "[Contributing](contributing.md#an-exchange-method) explains how to write a method. In addition to the members"
        " of [`Exchange`](#exchange) above, subclasses and trainers use these:"
    )
    members = {name: member for name, member in _own_members(exchange).items() if name not in _IN_A_LOOP}
    yield from _describe_members(members | {name: exchange[name] for name in _PROTECTED})


def _own_members(owner: griffe.Class) -> _Members:
    """Return the documented public members that a class adds to its base classes."""
    members: _Members = dict(_listed_attributes(owner))
    if owner.path in _CALLBACKS:  # their methods are called only by the trainer of the other library
        return members | dict(pair for base in owner.mro() for pair in _listed_attributes(base))
    omitted = _CALLED_BY_TORCH | {name for base in owner.mro() for name in base.members}
    for name, member in owner.members.items():
        target = _resolved(member)
        if target.docstring and not name.startswith("_") and name not in omitted:
            members[name] = target if isinstance(target, griffe.Function) else _one_line(target)
    return members


def _describe_members(members: _Members) -> Iterator[str]:
    """Yield a table of the attributes and a list of the methods."""
    yield _table("attribute", [(name, member) for name, member in members.items() if isinstance(member, str)])
    yield "\n".join(_method(member) for member in members.values() if isinstance(member, griffe.Function))


def _signature(entry: _Entry) -> str:
    target = entry.target
    if not isinstance(target, griffe.Class | griffe.Function):
        return entry.name
    declared = _constructor(target) if isinstance(target, griffe.Class) else target.parameters
    parameters = _parameters(declared, annotated=True)
    returns = f" -> {target.returns}" if isinstance(target, griffe.Function) else ""
    if isinstance(target, griffe.Class) and not parameters:
        return entry.name
    line = f"{entry.name}({', '.join(parameters)}){returns}"
    if len(line) <= _WIDTH:
        return line
    return "\n".join([f"{entry.name}(", *(f"    {parameter}," for parameter in parameters), f"){returns}"])


def _constructor(owner: griffe.Class) -> griffe.Parameters:
    """Return the parameters of a class, or those of its base class if it only passes `*arguments` on."""
    for candidate in [owner, *owner.mro()]:
        if not any(parameter.kind is griffe.ParameterKind.var_positional for parameter in candidate.parameters):
            return candidate.parameters
    return owner.parameters


def _parameters(parameters: griffe.Parameters, annotated: bool) -> list[str]:
    """Return the parameters as they are written in a signature, without `self` and `cls`."""
    kinds = griffe.ParameterKind
    written: list[str] = []
    for parameter in parameters:
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is kinds.keyword_only and not any(one.startswith("*") for one in written):
            written.append("*")
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind or kinds.keyword_only, "")
        text = stars + parameter.name
        if annotated and parameter.annotation:
            text += f": {parameter.annotation}"
        if parameter.default is not None and not stars:
            text += f" = {parameter.default}" if annotated else f"={parameter.default}"
        written.append(text)
    return written


def _method(method: griffe.Function) -> str:
    """Return the item of a method in a list, with its arguments, result and errors in a list below it."""
    call = f"{method.name}({', '.join(_parameters(method.parameters, annotated=False))})"
    lines = [f"- **`{call}`**: {_one_line(method)}"]
    for section in _sections(method):
        if isinstance(section, griffe.DocstringSectionParameters):
            lines += [f"  - `{one.name}`: {_joined(one.description)}" for one in section.value]
        else:
            lines += [f"  - {sentence}" for sentence in _outcomes(section)]
    return "\n".join(lines)


# ---- docstrings


def _sections(target: griffe.Object) -> list[griffe.DocstringSection]:
    if target.docstring is None:
        return []
    return target.docstring.parse(warnings=False, returns_multiple_items=False, returns_named_value=False)


def _paragraphs(target: griffe.Object) -> Iterator[str]:
    """Yield the docstring of a function, class or constant as Markdown, without the attributes."""
    for section in _sections(target):
        if isinstance(section, griffe.DocstringSectionText):
            for paragraph in section.value.split("\n\n"):
                yield _fenced(paragraph) if paragraph.startswith("    ") else _escaped(paragraph)
        elif isinstance(section, griffe.DocstringSectionParameters):
            yield _table("argument", [(one.name, _joined(one.description)) for one in section.value])
        else:
            yield from _outcomes(section)


def _fenced(indented: str) -> str:
    """Return an indented paragraph as a block of Python, or of plain text if it is a formula."""
    content = textwrap.dedent(indented)
    try:
        ast.parse(content)
    except SyntaxError:
        return f"```text\n{content}\n```"
    return f"```python\n{content}\n```"


def _outcomes(section: griffe.DocstringSection) -> list[str]:
    """Return a line for each result and each error in a section."""
    if isinstance(section, griffe.DocstringSectionReturns):
        return [f"Returns: {_joined(one.description)}" for one in section.value]
    if isinstance(section, griffe.DocstringSectionRaises):
        return [f"Raises `{one.annotation}`: {_joined(one.description)}" for one in section.value]
    return []


def _listed_attributes(owner: griffe.Class) -> list[tuple[str, str]]:
    sections = [one for one in _sections(owner) if isinstance(one, griffe.DocstringSectionAttributes)]
    return [(one.name, _joined(one.description)) for section in sections for one in section.value]


def _one_line(target: griffe.Object) -> str:
    texts = [section.value for section in _sections(target) if isinstance(section, griffe.DocstringSectionText)]
    return _joined(" ".join(texts))


def _joined(text: str) -> str:
    return _escaped(" ".join(text.split()))


def _escaped(text: str) -> str:
    """Protect the characters of formulas, such as the tilde of w~, from Markdown. Code spans stay as they are."""
    return re.sub(r"(`[^`]*`)|[~*<]", lambda match: match[1] or f"\\{match[0]}", text)


def _table(kind: str, rows: list[tuple[str, str]]) -> str:
    if not rows:
        return ""
    lines = [f"| {kind} | meaning |", "| --- | --- |"]
    for name, meaning in rows:
        cell = meaning.replace("|", "\\|")
        lines.append(f"| `{name}` | {cell} |")
    return "\n".join(lines)
