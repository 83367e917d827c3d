"""Helpers for inspecting a running script's syntax tree. They never evaluate its expressions or call its properties."""

import ast
import functools
import inspect
import linecache
import operator
from collections.abc import Callable, Iterator, Mapping, Sized
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from gosgd.extras.run.call_places import is_installed

Names = Mapping[str, Any]

_ARITHMETIC: dict[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}


@functools.cache
def module_of(path: str) -> ast.Module | None:
    """Return the syntax tree of a file, or None if it cannot be read."""
    try:
        return ast.parse(source) if (source := "".join(linecache.getlines(path))) else None
    except SyntaxError:  # the file has been edited since it was started
        return None


def function_of(code: CodeType) -> ast.Module | ast.FunctionDef | None:
    """Return the syntax tree of a function or a module, or None if it cannot be read."""
    module = module_of(code.co_filename)
    if module is None or code.co_name == "<module>":
        return module
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            first = min([node.lineno, *(one.lineno for one in node.decorator_list)])
            if first <= code.co_firstlineno <= node.lineno:
                return node
    return None


def walk(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes inside `scope` in source order, skipping nested functions and classes."""
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield child
            yield from walk(child)


def loops_around(function: ast.AST, line: int) -> list[ast.For | ast.While]:
    """Return the loops whose bodies contain a line, outermost first."""
    loops = [node for node in walk(function) if isinstance(node, ast.For | ast.While)]
    return [loop for loop in loops if loop.body[0].lineno <= line <= (loop.body[-1].end_lineno or line)]


def targets_of(node: ast.AST) -> list[ast.expr]:
    """Return the assignment targets of `node`, with tuples unpacked."""
    if isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr):
        return [node.target]
    targets = node.targets if isinstance(node, ast.Assign) else []
    return [one for target in targets for one in (target.elts if isinstance(target, ast.Tuple) else [target])]


def value_of(node: ast.AST, names: Names) -> Any:
    """Return the object that a dotted name stands for, or None."""
    if isinstance(node, ast.Name):
        return names.get(node.id, zip if node.id == "zip" else None)
    if isinstance(node, ast.Attribute):
        return inspect.getattr_static(value_of(node.value, names), node.attr, None)
    return None


def callee_of(node: ast.AST, names: Names) -> FunctionType | None:
    """Return the function that `node` calls if the user wrote it, and None for library functions and other nodes."""
    callee = value_of(node.func, names) if isinstance(node, ast.Call) else None
    callee = inspect.unwrap(callee) if inspect.isfunction(callee) else None
    return callee if isinstance(callee, FunctionType) and not is_installed(callee.__code__) else None


def whole_number(node: ast.AST, names: Names) -> int | None:
    """Evaluate integer arithmetic on variables, config entries and `len` calls. Return None for other expressions."""
    value = value_of(node, names)
    if isinstance(node, ast.Constant):
        value = node.value
    elif isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
        options = value_of(node.value, names)
        value = dict.get(options, node.slice.value) if isinstance(options, dict) else None
    elif isinstance(node, ast.BinOp) and type(node.op) in _ARITHMETIC:
        left, right = whole_number(node.left, names), whole_number(node.right, names)
        is_defined = left is not None and right is not None and (right or not isinstance(node.op, ast.FloorDiv))
        value = _ARITHMETIC[type(node.op)](left or 0, right or 0) if is_defined else None
    elif isinstance(node, ast.Call) and text(node.func) == "len" and len(node.args) == 1:
        sized = value_of(node.args[0], names)
        value = len(sized) if isinstance(sized, Sized) else None
    elif isinstance(node, ast.Call) and text(node.func) in ("int", "min", "max"):
        numbers = [number for one in node.args if (number := whole_number(one, names)) is not None]
        value = (min if text(node.func) == "min" else max)(numbers) if 0 < len(numbers) == len(node.args) else None
    return value if type(value) is int else None


def text(node: ast.AST | None) -> str:
    return "" if node is None else ast.unparse(node)


def place(code: CodeType, where: ast.AST | int) -> str:
    return f"{Path(code.co_filename).name}:{getattr(where, 'lineno', where)}"
