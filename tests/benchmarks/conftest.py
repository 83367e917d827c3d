"""Fixtures that start a benchmark's commands from the fork server, which is faster than new interpreters."""

import contextlib
import subprocess
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.commands import Command, environment, gosgd
from support.interpreters import inside, python, torchrun

from benchmarks.common import joining_hosts, train_command
from benchmarks.scripts import jobs, launchers


@pytest.fixture
def started(monkeypatch):
    """Fork every `[ip netns exec NAME] python -m gosgd ARGUMENTS` command, and yield the list of started commands."""
    found = []
    with contextlib.ExitStack() as stack:

        def start(command, cwd, stdout, env=None, **_):
            program = partial(inside, command[3], gosgd) if command[0] == "ip" else gosgd
            arguments = command[command.index("gosgd") + 1 :]
            variables = {**environment(), **(env or {})}
            found.append(stack.enter_context(Command(Path(cwd), arguments, variables, program, stdout.fileno())))
            return found[-1]

        for module in (joining_hosts, train_command):
            monkeypatch.setattr(module, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": start}))
        yield found


@pytest.fixture
def forked_launchers(monkeypatch):
    """Make the script benchmarks start `python -m torch.distributed.run` and `python -m gosgd` from the fork server."""
    with contextlib.ExitStack() as stack:

        def start(command, cwd, env, stdout=None, **_):
            program, arguments = (python, command[1:]) if command[2] == "gosgd" else (torchrun, command[3:])
            return stack.enter_context(Command(Path(cwd), arguments, env, program, stdout and stdout.fileno()))

        def run(command, cwd, env, **_):
            process = start(command, cwd, env)
            return subprocess.CompletedProcess(command, process.wait(), *process.communicate())

        replacement = SimpleNamespace(**vars(subprocess) | {"Popen": start, "run": run})
        for module in (jobs, launchers):
            monkeypatch.setattr(module, "subprocess", replacement)
        yield
