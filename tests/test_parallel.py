"""`pytest --processes` hides no failures, and a test can fork regardless of which tests ran before it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.interpreters import Fork
from support.remote_objects import in_new_process, reaped
from torch._subclasses import FakeTensorMode


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "code", "expected"),
    [
        ("pass", 0, "3 passed"),
        ("print(6 * 111111); assert False", 1, "666666"),
        ("with subtests.test('part'): assert False", 1, "SUBFAILED[part]"),
        ("os._exit(0)", 1, "have not finished, first test_b.py::test"),  # test_c.py may be lost too
        ("no syntax", 2, "1 error during collection"),
    ],
)
def test_the_outcome_of_each_fork_decides_the_exit_code(tmp_path, statement, code, expected):
    for name, body in {"a": "pass", "b": statement, "c": "pass"}.items():
        (tmp_path / f"test_{name}.py").write_text(f"import os\ndef test(subtests):\n    {body}\n")
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "support.parallel", "--processes=2", "--basetemp=temporary"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    assert expected in done.stdout


def test_the_list_of_skipped_tests_selects_them_in_another_environment(tmp_path):
    skip = "os.environ.get('HAS_SOFTWARE') or pytest.skip(allow_module_level=True)"
    (tmp_path / "test_module.py").write_text(f"import os, pytest\n{skip}\ndef test(): pass\n")
    (tmp_path / "test_function.py").write_text(f"import os, pytest\ndef test(): {skip}\ndef test_other(): pass\n")
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ["-p", "support.parallel", "-p", "support.skipped_tests", "--processes=2", "--basetemp=temporary"]

    def run(argument, **changes):
        command = [sys.executable, "-m", "pytest", *plugins, argument]
        return subprocess.run(command, cwd=tmp_path, env=variables | changes, capture_output=True, text=True).stdout

    assert "1 passed, 2 skipped" in run("--list-skipped=build/skipped")
    assert " 2 passed in " in run("@build/skipped", HAS_SOFTWARE="1")


def test_a_fork_can_train_after_this_process_has_traced_and_trained():
    with FakeTensorMode():
        pass
    torch.ones(1, requires_grad=True).backward()
    program = "import torch; torch.ones(1, requires_grad=True).backward()"
    assert Fork([sys.executable, "-c", program], env=dict(os.environ)).wait() == 0


def test_pytest_captures_the_messages_of_a_remote_object(capfd):
    with reaped([in_new_process(os.write, 2, b"a worker's warning")]) as (process,):
        process.answer()
    assert capfd.readouterr().err == "a worker's warning"
