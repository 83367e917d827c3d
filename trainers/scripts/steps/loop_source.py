"""Reads the source of a training loop, to see whether it relies on the number of its own steps.

A counter of batches differs between ranks when fast workers make more steps. That is harmless in a log, and wrong where
it sets the learning rate, ends the training or starts an evaluation. Checks at run time find such a use only when it
happens, which may be after the counters have begun to differ.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import re
import sysconfig
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

from gosgd.trainers.scripts.steps.step_mode import Obstacle

_NEEDS_ALL_RANKS = re.compile(
    r"eval(uate)?(_.*)?|validat.*|no_grad|inference_mode|state_dict|_?save(_.*)?|should_(save|evaluate|.*stop)"
    r"|barrier|wait_for_everyone|.*gather.*|broadcast.*|step|backward|exit"
)
"""Names of what must happen at the same step of the job on all ranks."""
_TRANSPARENT = ("gosgd.", "torch.", "tqdm", "accelerate.", "rich.", "lightning.fabric.", "lightning_fabric.")
"""Modules whose iterators pass on every batch as it is asked for."""
_PURE = {"range", "trange", "tqdm", "len", "int", "min", "max"}
_CALL_DEPTH = 3
_SHORTEST_RANGE = 20
"""Shorter loops are more often a part of one iteration, such as the steps of a critic, than a whole training."""
OVER_LOADER = "write the loop as `for batch in loader`"


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


class Loop(NamedTuple):
    """A `for` statement that gets every batch of a loader, in a frame that is running."""

    frame: FrameType
    function: ast.AST
    statement: ast.For


def find_loop(callers: Iterable[tuple[FrameType, int]], backward: FrameType) -> Loop | Obstacle:
    """Return the loop around a backward pass, or why it is not known to end with its loader.

    Args:
        callers: the frames that have asked the loader for a batch, innermost first, with their lines at that time.
    """
    running = set(stack(backward))
    for frame, line in callers:
        if frame in running:
            return _loop_at(frame, line)
        if not frame.f_globals.get("__name__", "").startswith(_TRANSPARENT):
            return Obstacle(
                f"the batches pass through {frame.f_code.co_name} at {_place(frame.f_code, line)}",
                "loop over the DataLoader itself",
            )
    return Obstacle("the batches do not come from the loop itself", OVER_LOADER)


def _loop_at(frame: FrameType, line: int) -> Loop | Obstacle:
    function = _function(frame.f_code)
    if function is None:
        return Obstacle(f"the source of {frame.f_code.co_filename} cannot be read", "start the script from its file")
    names = {**frame.f_globals, **frame.f_locals}
    loops = [loop for loop in _loops_around(function, frame.f_lineno) if isinstance(loop, ast.For)]
    loop = next((loop for loop in loops if loop.lineno <= line <= (loop.iter.end_lineno or line)), None)
    if loop is None or any(_limits_batches(node, names) for node in ast.walk(loop.iter)):
        return Obstacle(f"the loop at {_place(frame.f_code, line)} does not end with its loader", OVER_LOADER)
    return Loop(frame, function, loop)


def loop_obstacle(found: Loop) -> Obstacle | None:
    """Return why a loop should make equal steps, or None if nothing in its function is against more."""
    frame, function, loop = found
    code = frame.f_code
    names = {**frame.f_globals, **frame.f_locals}
    counters = _with_derived(_counters(loop), function)
    conditions = [node for node in _walk(loop) if isinstance(node, ast.If)]
    for condition in conditions:
        if _reads(condition.test, counters) and isinstance(condition.body[-1], ast.Break):
            fact = f"a counter of steps ends the loop at {_place(code, condition.lineno)}"
            return Obstacle(fact, "let the loop end with its loader", is_certain=True)
    switched_off = {inner for one in conditions if _is_switched_off(one.test, names) for inner in one.body}
    for node in _walk(loop):
        is_break = isinstance(node, ast.Break) and node not in switched_off
        if is_break and _loops_around(function, line := _line(node))[-1] is loop:
            return Obstacle(f"{_place(code, line)} can end the loop", "let the loop end with its loader")
        if _sets_rate(node) or any(map(_sets_rate, _nodes_of_callee(node, names))):
            return by_hand(_place(code, _line(node)))
        if isinstance(node, ast.Call) and _text(node.func).endswith("backward") and _reads(node, counters):
            return Obstacle(f"the loss at {_place(code, node.lineno)} depends on a counter of steps", "use the epoch")
    return _decision_by_counter(function, counters, names, code) or _mean_by_length(function, loop, code)


def _sets_rate(node: ast.AST) -> bool:
    return any(_text(target).endswith("['lr']") for target in _targets(node))


def _nodes_of_callee(node: ast.AST, names: Mapping[str, Any]) -> Iterator[ast.AST]:
    """Yield the nodes of the user's function that a node calls, if it does."""
    callee = _value(node.func, names) if isinstance(node, ast.Call) else None
    if inspect.isfunction(callee) and not is_installed(callee.__code__) and (function := _function(callee.__code__)):
        yield from _walk(function)


def _is_switched_off(test: ast.expr, names: Mapping[str, Any]) -> bool:
    """Return whether a condition is an option of the command line that is off, such as `args.dry_run`."""
    is_option = isinstance(test, ast.Attribute) and isinstance(_value(test.value, names), Namespace)
    return is_option and _value(test, names) is False


def by_hand(where: str) -> Obstacle:
    """Return the obstacle of a learning rate that cannot be tied to the job."""
    return Obstacle(f"{where} sets the learning rate by hand", "step a scheduler of torch.optim.lr_scheduler instead")


def hook_obstacle(hook: Callable[..., Any], counters: set[str]) -> Obstacle | None:
    """Return why a hook that a trainer calls in every step needs equal steps, if it does.

    Args:
        counters: the last parts of the names under which it reads the trainer's counters.
    """
    hook = inspect.unwrap(getattr(hook, "__func__", hook))
    function = _function(hook.__code__) if inspect.isfunction(hook) else None
    if function is None:
        return None
    read = {_text(node) for node in _walk(function) if isinstance(node, ast.Name | ast.Attribute)}
    found = {name for name in read if name.rpartition(".")[2] in counters} | _counters(function)
    return _decision_by_counter(function, _with_derived(found, function), hook.__globals__, hook.__code__)


def _decision_by_counter(
    function: ast.AST, counters: set[str], names: Mapping[str, Any], code: CodeType
) -> Obstacle | None:
    for node in _walk(function):
        if not isinstance(node, ast.If | ast.While) or not _reads(node.test, counters):
            continue
        jumps = any(isinstance(inner, ast.Break | ast.Return | ast.Continue) for inner in ast.walk(node))
        used = (name for inner in (*node.body, *node.orelse) for name in _names_used(inner, names))
        if isinstance(node, ast.While) or jumps or any(map(_NEEDS_ALL_RANKS.fullmatch, used)):
            return Obstacle(
                f"a counter of steps decides at {_place(code, node.lineno)} when to update, evaluate, save or stop",
                "do that after each epoch or each batch",
            )
    return None


def _mean_by_length(function: ast.AST, loop: ast.For, code: CodeType) -> Obstacle | None:
    sums = {_text(node.target) for node in _walk(loop) if isinstance(node, ast.AugAssign)}
    calls = [node for node in _walk(function) if isinstance(node, ast.Call)]
    reduced = [node for node in calls if "reduce" in _text(node.func) and node.lineno > (loop.end_lineno or 0)]
    sums = {name for name in sums if not any(_reads(call, {name}) for call in reduced)}
    lengths = {
        _text(target)
        for node in _walk(function)
        for target in _targets(node)
        if _text(getattr(node, "value", None)).startswith("len(")
    }
    for node in _walk(function):
        if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div):
            above, below = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)
            if _reads(above, sums) and ("len(" in _text(below) or _reads(below, lengths)):
                where = _place(code, node.lineno)
                return Obstacle(f"{where} divides a sum over the loop by a length", "count the batches in the loop")
    return None


# ---- counters


def _counters(scope: ast.AST) -> set[str]:
    found = set()
    if isinstance(scope, ast.For) and isinstance(scope.target, ast.Tuple) and "enumerate(" in _text(scope.iter):
        found.add(_text(scope.target.elts[0]))
    for node in _walk(scope):
        if isinstance(node, ast.AugAssign) and _text(node.value) == "1":
            found.add(_text(node.target))
        elif isinstance(node, ast.Assign) and _text(node.value) == f"{_text(node.targets[0])} + 1":
            found.add(_text(node.targets[0]))
    return found


def _with_derived(counters: set[str], function: ast.AST) -> set[str]:
    """Add the variables that are computed from counters."""
    derived = {
        _text(target)
        for node in _walk(function)
        for target in _targets(node)
        if _reads(getattr(node, "value", None), counters)
    }
    return counters if derived <= counters else _with_derived(counters | derived, function)


def _reads(node: ast.AST | None, names: set[str]) -> bool:
    """Return whether an expression depends on one of the names. A sum that is divided by its count does not."""
    if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and _text(node) in names:
        return True
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div) and not isinstance(node.left, ast.Constant):
        return _reads(node.left, names)
    return node is not None and any(_reads(child, names) for child in ast.iter_child_nodes(node))


def _targets(node: ast.AST) -> list[ast.expr]:
    if isinstance(node, ast.AugAssign | ast.AnnAssign):
        return [node.target]
    targets = node.targets if isinstance(node, ast.Assign) else []
    return [one for target in targets for one in (target.elts if isinstance(target, ast.Tuple) else [target])]


# ---- what a piece of code calls


def _names_used(statement: ast.AST, names: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names that a statement calls or assigns, and those in the functions of the user that it calls."""
    for node in ast.walk(statement):
        yield from (_text(target).rpartition(".")[2] for target in _targets(node) if isinstance(target, ast.Attribute))
        if isinstance(node, ast.Call):
            yield _text(node.func).rpartition(".")[2]
            yield from _names_in(_value(node.func, names), _CALL_DEPTH)


def _names_in(function: Any, depth: int) -> Iterator[str]:
    function = getattr(function, "__func__", function)
    if not depth or not inspect.isfunction(function):
        return
    function = inspect.unwrap(function)
    if not inspect.isfunction(function) or is_installed(function.__code__):
        return
    for name in function.__code__.co_names:
        yield name
        yield from _names_in(function.__globals__.get(name), depth - 1)


def is_installed(code: CodeType) -> bool:
    """Return whether code belongs to Python or to an installed package."""
    return code.co_filename.startswith((sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<"))


def _value(node: ast.AST, names: Mapping[str, Any]) -> Any:
    """Return the object that a dotted name stands for, or None. No property is computed."""
    if isinstance(node, ast.Name):
        return names.get(node.id, zip if node.id == "zip" else None)
    if isinstance(node, ast.Attribute):
        return inspect.getattr_static(_value(node.value, names), node.attr, None)
    return None


def _limits_batches(node: ast.AST, names: Mapping[str, Any]) -> bool:
    value = _value(node, names)
    value = vars(value).get("iterable", value) if type(value).__module__.startswith("tqdm") else value
    kind = value if isinstance(value, type) else type(value)
    return kind is zip or kind.__module__ == "itertools"


# ---- the end of a loop over a range


def last_iteration(update: FrameType) -> Callable[[], bool] | None:
    """Return a function that tells whether the innermost loop around an update is at the last number of its range."""
    for frame in stack(update):
        function = None if is_installed(frame.f_code) else _function(frame.f_code)
        is_ours = frame.f_globals.get("__name__", "").startswith(_TRANSPARENT)
        if function is not None and not is_ours and (loops := _loops_around(function, frame.f_lineno)):
            return _at_end_of_range(frame, loops[-1])
    return None


def _at_end_of_range(frame: FrameType, loop: ast.AST) -> Callable[[], bool] | None:
    if not isinstance(loop, ast.For) or not isinstance(loop.target, ast.Name):
        return None
    calls = [node for node in ast.walk(loop.iter) if isinstance(node, ast.Call)]
    called = [_text(call.func).rpartition(".")[2] for call in calls]
    ranges = [call for call, name in zip(calls, called, strict=True) if name in ("range", "trange")]
    if not ranges or not _PURE.issuperset(called):
        return None
    source = f"range({', '.join(map(_text, ranges[0].args))})"
    try:
        numbers = eval(source, frame.f_globals, dict(frame.f_locals))
    except Exception:  # the loop has changed a variable of its own header
        return None
    name = loop.target.id
    return (lambda: frame.f_locals.get(name) == numbers[-1]) if len(numbers) >= _SHORTEST_RANGE else None


# ---- syntax trees


@functools.cache
def _module(path: str) -> ast.Module | None:
    try:
        return ast.parse(source) if (source := "".join(linecache.getlines(path))) else None
    except SyntaxError:  # the file has been edited since it was started
        return None


def _function(code: CodeType) -> ast.AST | None:
    module = _module(code.co_filename)
    if module is None or code.co_name == "<module>":
        return module
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            first = min([node.lineno, *(one.lineno for one in node.decorator_list)])
            if first <= code.co_firstlineno <= node.lineno:
                return node
    return None


def _walk(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes inside a scope in the order of the source, except those of other functions and classes."""
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield child
            yield from _walk(child)


def _loops_around(function: ast.AST, line: int) -> list[ast.For | ast.While]:
    """Return the loops whose bodies contain a line, outermost first."""
    loops = [node for node in _walk(function) if isinstance(node, ast.For | ast.While)]
    return [loop for loop in loops if loop.body[0].lineno <= line <= (loop.body[-1].end_lineno or line)]


def _line(node: ast.AST) -> int:
    return int(getattr(node, "lineno", 0))


def _text(node: ast.AST | None) -> str:
    return "" if node is None else ast.unparse(node)


def _place(code: CodeType, line: int) -> str:
    return f"{Path(code.co_filename).name}:{line}"
