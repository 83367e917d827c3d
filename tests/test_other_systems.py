"""On macOS and Windows, gosgd prints a one-line error. The tests imitate them by removing Linux-only features."""

import subprocess
import sys

import pytest

MACOS = """
import os, signal, socket, sys, sysconfig
sysconfig.get_config_vars()  # their module is named after sys.platform
sys.platform = "darwin"
del socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, os.posix_fallocate
"""
WINDOWS = f"""{MACOS}
sys.platform = "win32"
sys.modules.update(fcntl=None, resource=None, termios=None)
del signal.SIGUSR2, signal.SIGHUP
"""
COMMAND = "import runpy; runpy.run_module('gosgd', run_name='__main__')"
MESSAGE = "Linux is required"


def run(program, *arguments):
    return subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True)


@pytest.mark.parametrize(
    ("system", "command"),
    [
        pytest.param(WINDOWS, "train digits", id="windows-train"),
        pytest.param(MACOS, "doctor", id="macos-doctor"),
        # Import torch before faking the platform, because torch selects its libraries by sys.platform.
        pytest.param(f"import torch{MACOS}", "train digits --dry-run", id="macos-train", marks=pytest.mark.slow),
    ],
)
def test_a_command_that_needs_linux_prints_one_line(system, command):
    result = run(system + COMMAND, *command.split())
    (line,) = result.stderr.splitlines()
    assert result.returncode == 2
    assert MESSAGE in line and "Docker or WSL 2" in line


def test_macos_does_not_hide_an_unrelated_error():
    result = run(f"{MACOS}sys.modules['gosgd.launch.cli.parser'] = None\n{COMMAND}", "recipes", "list")
    assert "cli.parser" in result.stderr and MESSAGE in result.stderr


def test_macos_lists_the_recipes():
    result = run(MACOS + COMMAND, "recipes", "list")
    assert result.returncode == 0 and "digits" in result.stdout


@pytest.mark.parametrize(
    "statement",
    ["import gosgd; gosgd.train", "from gosgd.gossip import attach", "import gosgd.extras.integrations.lightning"],
)
def test_a_name_that_needs_linux_raises_a_user_error(statement):
    assert f"UserError: {MESSAGE}" in run(MACOS + statement).stderr.splitlines()[-1]


@pytest.mark.slow
def test_regularizers_and_muon_can_be_imported_on_windows():
    result = run(f"import torch._dynamo, pydantic{WINDOWS}from gosgd import MuonAdamW, regularizers")
    assert result.returncode == 0, result.stderr
