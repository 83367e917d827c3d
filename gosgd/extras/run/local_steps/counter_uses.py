"""Static analysis that finds a training loop's step counters, and checks that load balancing cannot break their uses.

With load balancing, step counters and running sums differ between ranks. Four uses of such a value are known to be
safe: logging it, branching on it only to log, dividing a running sum by a count, and reducing it over all ranks. Any
other use counts as unsafe. The analysis follows values into the user's functions.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from types import CodeType

from gosgd.extras.run.local_steps.step_mode import Obstacle
from gosgd.extras.run.local_steps.syntax_trees import (
    Names,
    callee_of,
    function_of,
    module_of,
    place,
    targets_of,
    text,
    walk,
)

_LOGGING_CALLS = re.compile(
    r"(.*\.)?(p?print|debug|info|warning|log|log_dict|log_metrics?|add_scalars?|add_text|write|writerow|flush"
    r"|set_postfix(_str)?|set_description(_str)?)"
)
_HARMLESS_CALLS = re.compile(
    r"abs|bool|dict|divmod|float|int|len|list|max|min|open|round|str|sum|tuple|(math|np|numpy|json|time|datetime)\.\w+"
    r"|torch\.(tensor|as_tensor|stack|exp)|.*\.(format|join|item|items|tolist|detach|cpu|float|mean|sum|size|numel|to"
    r"|get_rank|get_world_size|get_last_lr|now|open|memory_allocated|max_memory_allocated)"
)
"""Matches the names of functions that are assumed to have no effect on training."""
_REDUCE_CALLS = re.compile(r"(.*\.)?(all_)?reduce")
_SIZES = re.compile(r"len\(.*\)|.*\.(size\(.*\)|numel\(\)|shape\[.*\])|[\w.]*(size|batch)", re.IGNORECASE)
_CALL_DEPTH = 3


def counters_in(loop: ast.AST) -> set[str]:
    """Return the names of a loop's counters: the `enumerate` index, and variables it increments without resetting."""
    found, fresh = set(), set()
    if isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple) and "enumerate(" in text(loop.iter):
        found.add(text(loop.target.elts[0]))
    for node in walk(loop):
        if (name := _added_to(node)) is not None:
            if re.split(r"[.\[]", name)[0] not in fresh and name not in fresh:
                found.add(name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and not _is_increased(node, loop):
            fresh.add(node.id)
    return found


def _added_to(node: ast.AST) -> str | None:
    if isinstance(node, ast.AugAssign):
        return text(node.target)
    if isinstance(node, ast.Assign) and isinstance(node.value, ast.BinOp) and isinstance(node.value.op, ast.Add):
        name = text(node.targets[0])
        return name if name in (text(node.value.left), text(node.value.right)) else None
    return None


def _is_increased(target: ast.Name, scope: ast.AST) -> bool:
    return any(target in targets_of(node) and _added_to(node) for node in walk(scope))


def counters_in_attributes(function: ast.AST) -> set[str]:
    """Return the attributes and globals that a function increments, if it increments any of them by a constant."""
    declared = {name for node in walk(function) if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    sums = [node for node in walk(function) if isinstance(node, ast.AugAssign)]
    persistent = [node for node in sums if isinstance(node.target, ast.Attribute) or text(node.target) in declared]
    counts = any(isinstance(node.value, ast.Constant) for node in persistent)
    return {text(node.target) for node in persistent if counts}


class CounterUses:
    """Checks how one function uses the given step counters and the values derived from them.

    Args:
        names: the known values of the function's variables, by name.
        lists: names of lists that grow in every step, so that their length is a step counter.
    """

    def __init__(
        self,
        function: ast.AST,
        code: CodeType,
        names: Names,
        counters: Iterable[str],
        lists: Iterable[str] = (),
        depth: int = _CALL_DEPTH,
    ) -> None:
        self._function, self._code, self._names, self._depth = function, code, names, depth
        self._lists = set(lists)
        self._parents = {child: node for node in ast.walk(function) for child in ast.iter_child_nodes(node)}
        self._values = {*counters, *(f"len({name})" for name in self._lists)}
        self._reduced_at: dict[str, int] = {}

    def obstacle(self) -> Obstacle | None:
        """Return an `Obstacle` for the first use of a counter that is not known to be safe, or None."""
        known = None
        while known != (self._values, self._reduced_at):  # repeat until no more derived counters are found
            known = set(self._values), dict(self._reduced_at)
            found = [obstacle for node in walk(self._function) if (obstacle := self._check(node)) is not None]
        return found[0] if found else None

    def obstacle_in_module(self) -> Obstacle | None:
        """Check the file's other functions, which can read counters in attributes and globals, for an unsafe use."""
        attributes = {name.rpartition(".")[2] for name in self._values if re.fullmatch(r"\w+(\.\w+)+", name)}
        is_global = isinstance(self._function, ast.Module)
        for other in ast.walk(module_of(self._code.co_filename) or self._function):
            if not isinstance(other, ast.FunctionDef) or other is self._function:
                continue
            seen = {text(node) for node in walk(other) if isinstance(node, ast.Attribute) and node.attr in attributes}
            seen -= {text(node.func) for node in walk(other) if isinstance(node, ast.Call)}
            if is_global or other in self._parents or any(isinstance(one, ast.Global) for one in walk(self._function)):
                seen |= self._values - _local_names(other)
            if seen and (found := CounterUses(other, self._code, self._names, seen, (), self._depth).obstacle()):
                return found
        return None

    def _is_counter(self, node: ast.AST) -> bool:
        if not isinstance(node, ast.Name | ast.Attribute | ast.Subscript | ast.Call):
            return False
        is_read = isinstance(getattr(node, "ctx", ast.Load()), ast.Load)
        return is_read and text(node) in self._values and node.lineno <= self._reduced_at.get(text(node), node.lineno)

    def _is_mean(self, node: ast.BinOp) -> bool:
        """Return whether `node` divides a running sum by a counter, like `total / n` but not `samples / horizon`."""
        numerator, denominator = self._counters_in(node.left), self._counters_in(node.right)
        is_quotient = isinstance(node.op, ast.Div) and bool(numerator and denominator)
        return is_quotient and not numerator & denominator and not self._only_counts(node.left, frozenset())

    def _only_counts(self, node: ast.AST, assumed: frozenset[str]) -> bool:
        """Return whether a value is computed from constants and sizes alone, so that it measures no result."""
        if isinstance(node, ast.Constant) or text(node) in assumed or _SIZES.fullmatch(text(node)):
            return True
        if isinstance(node, ast.BinOp | ast.Tuple):
            parts = [node.left, node.right] if isinstance(node, ast.BinOp) else node.elts
            return all(self._only_counts(part, assumed) for part in parts)
        sources = [
            one.value
            for one in walk(self._function)
            if isinstance(one, ast.Assign | ast.AugAssign) and text(node) in map(text, targets_of(one))
        ]
        if not sources:  # an `enumerate` index
            return any(text(node) in counters_in(one) for one in walk(self._function) if isinstance(one, ast.For))
        return all(self._only_counts(source, assumed | {text(node)}) for source in sources)

    def _counters_in(self, node: ast.AST) -> set[str]:
        if self._is_counter(node) or text(node) in self._lists:
            return {text(node)}
        return {name for child in ast.iter_child_nodes(node) for name in self._counters_in(child)}

    def _check(self, use: ast.AST) -> Obstacle | None:
        """If `use` reads a counter, follow the value up to its statement, and return an `Obstacle` if it is unsafe."""
        if not self._is_counter(use):
            return None
        node = use
        while not isinstance(parent := self._parents[node], ast.stmt):
            if isinstance(parent, ast.BinOp) and self._is_mean(parent):
                return None
            if isinstance(parent, ast.Subscript) and node is parent.slice:
                return self._unsafe(use, f"uses the counter `{text(use)}` as an index")
            if isinstance(parent, ast.NamedExpr):
                self._values.add(text(parent.target))
            if isinstance(parent, ast.Call) and not _HARMLESS_CALLS.fullmatch(text(parent.func)):
                return self._check_call(use, node, parent)
            node = parent
        return self._check_statement(use, parent)

    def _check_call(self, use: ast.AST, argument: ast.AST, call: ast.Call) -> Obstacle | None:
        name = text(call.func)
        if name.endswith("backward"):
            return self._unsafe(use, "has a loss that depends on a step counter")
        if _REDUCE_CALLS.fullmatch(name):
            self._reduced_at.setdefault(text(use), call.lineno)
            return None
        callee = callee_of(call, self._names)
        function = callee and function_of(callee.__code__)
        if callee is not None and isinstance(function, ast.FunctionDef) and self._depth:
            parameters = _parameters_for(argument, call, function)
            inner = CounterUses(function, callee.__code__, callee.__globals__, parameters, (), self._depth - 1)
            return inner.obstacle()
        if _LOGGING_CALLS.fullmatch(name) and not name.startswith(("torch.", "math.", "np.")):
            return None
        return self._unsafe(use, f"passes `{text(use)}`, which depends on the number of steps, to `{name}`")

    def _check_statement(self, use: ast.AST, statement: ast.stmt) -> Obstacle | None:
        if isinstance(statement, ast.If) and self._only_logs([*statement.body, *statement.orelse]):
            return None
        if isinstance(statement, ast.If | ast.While):
            return self._unsafe(
                use, f"branches on `{text(use)}`, which depends on the number of steps, for more than logging"
            )
        targets = targets_of(statement)
        if (
            isinstance(statement, ast.AugAssign)
            and isinstance(statement.op, ast.Div)
            and text(targets[0]) in self._values
        ):
            self._reduced_at.setdefault(text(targets[0]), statement.lineno)  # after `/=`, treat the sum as a mean
            return None
        if targets and all(isinstance(one, ast.Name) or text(one) in self._values for one in targets):
            self._values |= set(map(text, targets))
            return None
        return self._unsafe(use, f"passes on `{text(use)}`, which depends on the number of steps")

    def _only_logs(self, statements: Iterable[ast.AST], depth: int = _CALL_DEPTH) -> bool:
        """Return whether `statements` only log. Variables that they assign are tracked as counters from now on."""
        for node in (node for statement in statements for node in ast.walk(statement)):
            if isinstance(node, ast.Break | ast.Continue | ast.Raise | ast.Assert | ast.Yield):
                return False
            if depth == _CALL_DEPTH and isinstance(node, ast.Return):
                return False
            if not all(isinstance(one, ast.Name) or text(one) in self._values for one in targets_of(node)):
                return False
            if depth == _CALL_DEPTH:
                self._values |= set(map(text, targets_of(node)))
            if isinstance(node, ast.Call) and not self._is_log(node, depth):
                return False
        return True

    def _is_log(self, call: ast.Call, depth: int) -> bool:
        callee = callee_of(call, self._names)
        if callee is None:
            return any(known.fullmatch(text(call.func)) for known in (_LOGGING_CALLS, _HARMLESS_CALLS))
        function = function_of(callee.__code__)
        return function is not None and depth > 0 and self._only_logs(function.body, depth - 1)

    def _unsafe(self, use: ast.AST, fact: str) -> Obstacle:
        return Obstacle(f"{place(self._code, use)} {fact}", "")


def _parameters_for(argument: ast.AST, call: ast.Call, function: ast.FunctionDef) -> Iterator[str]:
    """Yield the names of the parameters that may receive `argument`, allowing for an implicit `self` or `cls`."""
    given = function.args
    positional = [one.arg for one in (*given.posonlyargs, *given.args)]
    named = [*positional, *(one.arg for one in given.kwonlyargs)]
    rest = [one.arg for one in (given.vararg, given.kwarg) if one is not None]
    if isinstance(argument, ast.keyword) and argument.arg in named:
        yield argument.arg
    elif argument in call.args and not any(isinstance(one, ast.Starred) for one in call.args):
        index = [*call.args].index(argument) + (positional[:1] in (["self"], ["cls"]))
        yield from positional[index : index + 1] or rest
    else:
        yield from rest if isinstance(argument, ast.keyword) and argument.arg else [*named, *rest]


def _local_names(function: ast.FunctionDef) -> set[str]:
    declared = {name for node in walk(function) if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    stored = {node.id for node in walk(function) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return (stored | {node.arg for node in walk(function) if isinstance(node, ast.arg)}) - declared
