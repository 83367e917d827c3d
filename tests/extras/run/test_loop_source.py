"""Tests the analysis of a training loop's source code, which decides whether fast workers may take more steps."""

import runpy
import sys
import textwrap
from argparse import Namespace

import pytest

from gosgd.extras.run.call_places import stack
from gosgd.extras.run.local_steps.loop_source import ForLoop, find_loop, last_iteration, loop_obstacle

SCRIPT = """
import itertools, torch
from tqdm import tqdm

def note(**values):
    print(values)

def report():
    check(None)

def check(model):
    with torch.no_grad():
        pass

def decay(group, step):
    if step > 500:
        group["lr"] = 0.01

def prefetched(batches):
    yield from batches

class Meter:
    sum = count = 0

    def update(self, value):
        self.sum += value
        self.count += 1
        self.mean = self.sum / self.count

    def tick(self):
        self.ticks += 1

    def is_due(self):
        return self.ticks % 9 == 0

def weight_at(step):
    return min(1, step / 9)

meter = Meter()
meter.ticks = 0

def train(loader, backward, args, group, step=0, total=0.0, count=0):
{}
"""


class Loader:
    def __iter__(self):
        self.callers = [(frame, frame.f_lineno) for frame in stack(sys._getframe(1))]
        yield 1.0

    def __len__(self):
        return 1


def obstacle_of(tmp_path, source):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT.format(textwrap.indent(source, "    ")))
    loader, found = Loader(), []

    def backward(*_):
        loop = find_loop(loader.callers, sys._getframe())
        found.append(loop_obstacle(loop) if isinstance(loop, ForLoop) else loop)

    runpy.run_path(path)["train"](loader, backward, Namespace(dry_run=False, short=True), {})
    return found[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "for x in loader:\n    backward()",
        "for i, x in enumerate(tqdm(loader, disable=True)):\n    backward()\n    if i % 10 == 0:\n        note(i=i)",
        "for x in loader:\n    backward()\n    total += x\n    count += 1\nif total / count < 1:\n    report()",
        "for x in loader:\n    backward()\n    if args.dry_run:\n        break",
        "for x in loader:\n    backward()\n    for _ in range(2):\n        break",
        "for i, x in enumerate(loader):\n    backward()\n    total += x\n    if i % 5 == 4:\n"
        "        print(f'{i} of {len(loader)}: {total / 5}')\n        total = 0.0",
        "for x in loader:\n    loss = x\n    loss += 1\n    backward(loss)\n    meter.update(x)",
        "losses = []\nfor x in loader:\n    backward()\n    losses.append(x)\nreturn sum(losses) / len(losses)",
        "for x in loader:\n    backward()\n    total += x\nreduce = print\nreduce(total)\nreturn total / len(loader)",
    ],
    ids=[
        "plain",
        "log",
        "mean by count",
        "option that is off",
        "inner break",
        "running loss",
        "meter",
        "list of losses",
        "reduced sum",
    ],
)
def test_a_harmless_loop_has_no_obstacle(tmp_path, source):
    assert obstacle_of(tmp_path, source) is None


@pytest.mark.parametrize(
    ("source", "fact"),
    [
        ("batches = iter(loader)\nfor _ in range(1):\n    next(batches)\n    backward()", "is not a `for` loop"),
        ("batches = itertools.islice(loader, 5)\nfor x in batches:\n    backward()", "is not a `for` loop"),
        ("for x in prefetched(loader):\n    backward()", "pass through prefetched at train.py:"),
        ("for x in loader:\n    backward()\n    if args.short:\n        break", "can end the loop"),
        ("for i, x in enumerate(loader):\n    backward()\n    if i > 9:\n        break", "step counter ends the loop"),
        ("for x in loader:\n    group['lr'] = 0.1\n    backward()", "sets the learning rate by hand"),
        ("for x in loader:\n    decay(group, step)\n    backward()", "sets the learning rate by hand"),
        ("for i, x in enumerate(loader):\n    loss = x * min(1, i / 9)\n    backward(loss)", "a loss that depends on"),
        (
            "for x in loader:\n    backward()\n    step += 1\n    if step % 9 == 0:\n        report()",
            "branches on `step`",
        ),
        ("while step < 1:\n    for x in loader:\n        backward()\n        step = step + 1", "branches on `step`"),
        ("size = len(loader)\nfor x in loader:\n    backward()\n    total += x\ntotal /= size", "divides a sum"),
        ("losses = [0]\nfor i, x in enumerate(loader):\n    backward()\n    losses[i] = x", "`i` as an index"),
        ("for i, x in enumerate(loader):\n    backward()\n    torch.manual_seed(i)", "to `torch.manual_seed`"),
        ("for i, x in enumerate(loader):\n    backward(x * weight_at(i))", "passes on `step`"),
        ("for i, x in enumerate(loader):\n    backward(x * (i / (i + 9)))", "a loss that depends on"),
        ("for x in loader:\n    step += 1\n    count += 2\n    backward(step / count)", "a loss that depends on"),
        (
            "for x in loader:\n    count += len([x])\n    step += 1\n    seen = count\n    backward(seen / step)",
            "a loss that depends on",
        ),
        ("for i, x in enumerate(loader):\n    backward()\n    group['noise'] = i", "passes on `i`"),
        ("for x in loader:\n    backward()\n    count += 32\nreturn count", "passes on `count`"),
        ("for i, x in enumerate(loader):\n    if i > 9:\n        x = 0\n    backward(x)", "a loss that depends on"),
        ("for i, x in enumerate(loader):\n    backward()\n    if i == 9:\n        group.clear()", "branches on `i`"),
        ("for x in loader:\n    backward()\n    meter.tick()", "passes on `self.ticks`"),
        ("seen = []\nfor x in loader:\n    backward(len(seen))\n    seen.append(x)", "a loss that depends on"),
        ("for x in loader:\n    backward()\n    total += x\nprint(total / 100)", "divides a sum"),
    ],
    ids=[
        "range",
        "islice",
        "generator",
        "break",
        "counted break",
        "rate",
        "helper",
        "loss",
        "evaluation",
        "outer loop",
        "mean",
        "index",
        "unknown function",
        "result of a function",
        "quotient of one counter",
        "quotient of two counters",
        "quotient of a derived counter",
        "stored",
        "returned",
        "conditional value",
        "unknown action",
        "attribute",
        "length of a list",
        "mean by a constant",
    ],
)
def test_a_loop_that_relies_on_its_own_count_is_recognized(tmp_path, source, fact):
    assert fact in obstacle_of(tmp_path, source).fact


@pytest.mark.parametrize(
    ("bound", "is_known"), [("2 * args.steps + len(loader)", True), ("group['steps']", True), ("note() or 30", False)]
)
def test_the_end_of_a_range_is_found_without_running_any_source(tmp_path, capsys, bound, is_known):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT.format(f"    for step in range({bound}):\n        backward()"))
    tests, found = [], []

    def backward():
        tests[:] = tests or [last_iteration(sys._getframe(1))]
        found.append(bool(tests[0] and tests[0]()))

    runpy.run_path(path)["train"](Loader(), backward, Namespace(steps=15), {"steps": 30})
    assert found == [False] * (len(found) - 1) + [is_known]
    assert capsys.readouterr().out.count("{}") == (not is_known)
