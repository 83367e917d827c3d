"""What the source of a loop says about more steps for fast workers."""

import runpy
import sys
import textwrap
from argparse import Namespace

import pytest

from gosgd.trainers.scripts.steps.loop_source import Loop, find_loop, loop_obstacle, stack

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
        found.append(loop_obstacle(loop) if isinstance(loop, Loop) else loop)

    runpy.run_path(path)["train"](loader, backward, Namespace(dry_run=False, short=True), {})
    return found[0]


@pytest.mark.parametrize(
    "source",
    [
        "for x in loader:\n    backward()",
        "for i, x in enumerate(tqdm(loader, disable=True)):\n    backward()\n    if i % 10 == 0:\n        note(i=i)",
        "for x in loader:\n    backward()\n    total += x\n    count += 1\nif total / count < 1:\n    report()",
        "for x in loader:\n    backward()\n    if args.dry_run:\n        break",
        "for x in loader:\n    backward()\n    for _ in range(2):\n        break",
    ],
    ids=["plain", "log", "mean by count", "option that is off", "inner break"],
)
def test_a_harmless_loop_has_no_obstacle(tmp_path, source):
    assert obstacle_of(tmp_path, source) is None


@pytest.mark.parametrize(
    ("source", "fact"),
    [
        ("batches = iter(loader)\nfor _ in range(1):\n    next(batches)\n    backward()", "does not end with its"),
        ("batches = itertools.islice(loader, 5)\nfor x in batches:\n    backward()", "does not end with its loader"),
        ("for x in prefetched(loader):\n    backward()", "pass through prefetched at train.py:"),
        ("for x in loader:\n    backward()\n    if args.short:\n        break", "can end the loop"),
        ("for i, x in enumerate(loader):\n    backward()\n    if i > 9:\n        break", "steps ends the loop"),
        ("for x in loader:\n    group['lr'] = 0.1\n    backward()", "sets the learning rate by hand"),
        ("for x in loader:\n    decay(group, step)\n    backward()", "sets the learning rate by hand"),
        ("for i, x in enumerate(loader):\n    loss = x * min(1, i / 9)\n    backward(loss)", "depends on a counter"),
        ("for x in loader:\n    backward()\n    step += 1\n    if step % 9 == 0:\n        report()", "decides at"),
        ("while step < 1:\n    for x in loader:\n        backward()\n        step = step + 1", "decides at"),
        ("size = len(loader)\nfor x in loader:\n    backward()\n    total += x\ntotal /= size", "divides a sum"),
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
    ],
)
def test_a_loop_that_relies_on_its_own_count_is_recognized(tmp_path, source, fact):
    assert fact in obstacle_of(tmp_path, source).fact
