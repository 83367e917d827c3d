"""Inspects the source of a training loop to decide whether it stays correct if ranks take different numbers of steps.

A run-time check would see an unsafe use of a step counter only when it executes. By then the ranks' step counts may
already differ, and it would be too late to disable load balancing.
"""

import ast
import inspect
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, FrameType
from typing import Any, NamedTuple

from gosgd.extras.run.call_places import is_installed, stack
from gosgd.extras.run.local_steps.counter_uses import CounterUses, counters_in, counters_in_attributes
from gosgd.extras.run.local_steps.step_mode import Obstacle
from gosgd.extras.run.local_steps.syntax_trees import (
    Names,
    callee_of,
    function_of,
    loops_around,
    place,
    targets_of,
    text,
    value_of,
    walk,
    whole_number,
)

_PASS_THROUGH_MODULES = ("gosgd.", "torch.", "tqdm", "accelerate.", "rich.", "lightning.fabric.", "lightning_fabric.")
"""Modules whose iterator wrappers yield each batch on demand, without dropping any."""
_CALL_DEPTH = 2
_MIN_TRAINING_RANGE = 20
"""A shorter `range` is more likely an inner loop, such as a GAN critic's steps, than the training loop."""


class ForLoop(NamedTuple):
    """A `for` statement that iterates over a whole loader, with the frame and function that execute it."""

    frame: FrameType
    function: ast.AST
    statement: ast.For


def find_loop(callers: Iterable[tuple[FrameType, int]], backward: FrameType) -> ForLoop | Obstacle:
    """Return the `for` loop over the loader around a backward pass, or an `Obstacle` if there is no such loop.

    Args:
        callers: the call stack that requested the first batch, as (frame, line number) pairs, innermost first.
    """
    running = set(stack(backward))
    for frame, line in callers:
        if frame in running:
            return _loop_at(frame, line)
        if not frame.f_globals.get("__name__", "").startswith(_PASS_THROUGH_MODULES):
            return Obstacle(f"the batches pass through {frame.f_code.co_name} at {place(frame.f_code, line)}", "")
    return Obstacle("the first batch was fetched outside the function that calls backward()", "")


def _loop_at(frame: FrameType, line: int) -> ForLoop | Obstacle:
    function = function_of(frame.f_code)
    if function is None:
        return Obstacle(f"the source of {frame.f_code.co_filename} cannot be read", "start the script from its file")
    names = {**frame.f_globals, **frame.f_locals}
    loops = [loop for loop in loops_around(function, frame.f_lineno) if isinstance(loop, ast.For)]
    loop = next((loop for loop in loops if loop.lineno <= line <= (loop.iter.end_lineno or line)), None)
    if loop is None or any(_limits_batches(node, names) for node in ast.walk(loop.iter)):
        return Obstacle(f"{place(frame.f_code, line)} is not a `for` loop over the loader alone", "")
    return ForLoop(frame, function, loop)


def _limits_batches(node: ast.AST, names: Names) -> bool:
    value = value_of(node, names)
    value = vars(value).get("iterable", value) if type(value).__module__.startswith("tqdm") else value
    kind = value if isinstance(value, type) else type(value)
    return kind is zip or kind.__module__ == "itertools"


def loop_obstacle(found: ForLoop) -> Obstacle | None:
    """Return a reason to disable load balancing for this loop, or None if it is correct for any number of steps."""
    frame, function, loop = found
    code, names = frame.f_code, {**frame.f_globals, **frame.f_locals}
    counters = counters_in(loop)
    conditions = [node for node in walk(loop) if isinstance(node, ast.If)]
    for condition in conditions:
        if isinstance(condition.body[-1], ast.Break) and counters & set(map(text, ast.walk(condition.test))):
            return Obstacle(f"a step counter ends the loop at {place(code, condition)}", "", is_certain=True)
    switched_off = {inner for one in conditions if _is_switched_off(one.test, names) for inner in one.body}
    for node in walk(loop):
        is_break = isinstance(node, ast.Break) and loops_around(function, node.lineno)[-1] is loop
        if (is_break or isinstance(node, ast.Return)) and node not in switched_off:
            return Obstacle(f"{place(code, node)} can end the loop", "")
        if _sets_rate(node):
            return by_hand(place(code, node))
    for callee, callee_code, callee_globals in _callees(loop, names, _CALL_DEPTH):
        if sets := next(filter(_sets_rate, walk(callee)), None):
            return by_hand(place(callee_code, sets))
        if obstacle := _counter_obstacle(callee, callee_code, callee_globals, counters_in_attributes(callee)):
            return obstacle
    calls = [node.func for node in walk(loop) if isinstance(node, ast.Call)]
    lists = {text(call.value) for call in calls if isinstance(call, ast.Attribute) and call.attr == "append"}
    return _mean_by_length(function, loop, counters | lists, code) or _counter_obstacle(
        function, code, names, counters, lists
    )


def _counter_obstacle(
    function: ast.AST, code: CodeType, names: Names, counters: set[str], lists: Iterable[str] = ()
) -> Obstacle | None:
    uses = CounterUses(function, code, names, counters, lists)
    return uses.obstacle() or uses.obstacle_in_module()


def _callees(scope: ast.AST, names: Names, depth: int) -> Iterator[tuple[ast.AST, CodeType, Names]]:
    """Yield the syntax tree, code and globals of each user function that `scope` calls, up to `depth` calls deep."""
    for node in walk(scope) if depth else ():
        if (callee := callee_of(node, names)) and (function := function_of(callee.__code__)):
            yield function, callee.__code__, callee.__globals__
            yield from _callees(function, callee.__globals__, depth - 1)


def _sets_rate(node: ast.AST) -> bool:
    return any(text(target).endswith("['lr']") for target in targets_of(node))


def _is_switched_off(test: ast.expr, names: Names) -> bool:
    """Return whether `test` is a command-line flag that is False, such as `args.dry_run`."""
    is_option = isinstance(test, ast.Attribute) and isinstance(value_of(test.value, names), Namespace)
    return is_option and value_of(test, names) is False


def by_hand(where: str) -> Obstacle:
    """Return the reason to disable load balancing for a script that sets its learning rate manually at `where`."""
    return Obstacle(f"{where} sets the learning rate by hand", "step a scheduler of torch.optim.lr_scheduler instead")


def _mean_by_length(function: ast.AST, loop: ast.For, sums: set[str], code: CodeType) -> Obstacle | None:
    """Detect code like `total_loss / len(loader)` after the loop, which load balancing makes wrong, even in a log."""
    after = [node for node in walk(function) if getattr(node, "lineno", 0) > (loop.end_lineno or 0)]
    reductions = [node for node in after if isinstance(node, ast.Call) and "reduce" in text(node.func)]
    own = sums - {text(one) for call in reductions for one in ast.walk(call)}
    for node in after:
        if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div):
            above, below = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)
            if own & set(map(text, ast.walk(above))) and not sums & set(map(text, ast.walk(below))):
                fact = (
                    f"{place(code, node)} divides a sum over the loop by `{text(below)}`, not by the number of batches"
                    " it ran"
                )
                return Obstacle(fact, "count the batches in the loop")
    return None


def hook_obstacle(hook: Callable[..., Any], counters: set[str]) -> Obstacle | None:
    """Return a reason to disable load balancing found in a trainer's per-step hook, or None.

    Args:
        counters: variable or attribute names of the trainer's step counters, such as `global_step`.
    """
    hook = inspect.unwrap(getattr(hook, "__func__", hook))
    function = function_of(hook.__code__) if inspect.isfunction(hook) else None
    if function is None:
        return None
    read = {text(node) for node in walk(function) if isinstance(node, ast.Name | ast.Attribute)}
    found = {name for name in read if name.rpartition(".")[2] in counters}
    uses = CounterUses(function, hook.__code__, hook.__globals__, found)
    return uses.obstacle() or _counter_obstacle(
        function, hook.__code__, hook.__globals__, counters_in_attributes(function)
    )


def last_iteration(update: FrameType) -> Callable[[], bool] | None:
    """Return a predicate for whether the `range` loop around an optimizer step is in its last iteration, or None."""
    for frame in stack(update):
        function = None if is_installed(frame.f_code) else function_of(frame.f_code)
        is_ours = frame.f_globals.get("__name__", "").startswith(_PASS_THROUGH_MODULES)
        if function is not None and not is_ours and (loops := loops_around(function, frame.f_lineno)):
            return _at_end_of_range(frame, loops[-1])
    return None


def _at_end_of_range(frame: FrameType, loop: ast.AST) -> Callable[[], bool] | None:
    if not isinstance(loop, ast.For) or not isinstance(loop.target, ast.Name):
        return None
    call = loop.iter
    if isinstance(call, ast.Call) and text(call.func).endswith("tqdm") and call.args:
        call = call.args[0]
    if not isinstance(call, ast.Call) or text(call.func).rpartition(".")[2] not in ("range", "trange"):
        return None
    names = {**frame.f_globals, **frame.f_locals}
    bounds = [number for one in call.args if (number := whole_number(one, names)) is not None]
    if len(bounds) != len(call.args) or len(numbers := range(*bounds)) < _MIN_TRAINING_RANGE:
        return None
    name = loop.target.id
    return lambda: frame.f_locals.get(name) == numbers[-1]
