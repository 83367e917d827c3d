"""The code passes the linters and the type checker, and the package installs correctly."""

import ast
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from packaging.version import Version

ROOT = Path(__file__).parent.parent


@pytest.mark.parametrize(
    "command",
    [
        [sys.executable, "-m", "ruff", "check"],
        [sys.executable, "-m", "ruff", "format", "--check"],
        # Without a cache, and beside other tests and the compiler, mypy can exceed the usual ten minutes.
        pytest.param([sys.executable, "-m", "mypy"], marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
        pytest.param(
            [sys.executable, "-c", "from importlinter.cli import lint_imports_command as lint; lint()"],
            marks=pytest.mark.slow,
        ),
    ],
    ids=["ruff", "ruff-format", "mypy", "import-linter"],
)
def test_linters_and_the_type_checker_report_nothing(command: list[str]) -> None:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


FACTORIES = {
    "arange",
    "empty",
    "eye",
    "full",
    "linspace",
    "ones",
    "rand",
    "randint",
    "randn",
    "randperm",
    "tensor",
    "zeros",
}


@pytest.mark.slow
def test_code_in_the_process_of_a_script_names_the_device_of_every_new_tensor() -> None:
    """The user's script may have changed the default device with `torch.set_default_device`."""
    folders = ("gossip", "regularizers", "gosgd/extras/integrations", "gosgd/extras/run")
    unnamed = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and (getattr(node.func.value, "id", ""), node.func.attr in FACTORIES) == ("torch", True)
        and not any(keyword.arg in ("device", None) for keyword in node.keywords)
    ]
    assert unnamed == []


def test_no_class_of_the_script_layer_shares_its_name_with_another_one() -> None:
    def classes_in(*folders: str) -> list[str]:
        texts = (path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py"))
        return [name for text in texts for name in re.findall(r"^ *class (\w+)[(:]", text, re.MULTILINE)]

    counts = Counter(
        classes_in("configs", "gosgd/extras", "gosgd/utils", "gossip", "launch", "regularizers", "trainers")
    )
    assert [name for name in classes_in("gosgd/extras/run") if counts[name] > 1] == []


def test_the_oldest_versions_that_are_tested_are_the_lower_bounds() -> None:
    lines = (ROOT / "constraints-oldest.txt").read_text().splitlines()
    oldest = dict(line.split("==") for line in lines if not line.startswith("#"))
    del oldest["pytorch-lightning"]  # only a dependency of lightning, so it has no lower bound of its own
    for name, version in oldest.items():
        bounds = re.findall(rf'"{name}>=([\d.]+)', (ROOT / "pyproject.toml").read_text())
        assert {Version(bound) for bound in bounds} == {Version(version)}, name


@pytest.mark.slow
def test_an_editable_installation_is_not_hidden_by_the_checkout(tmp_path) -> None:
    """A folder called gosgd without __init__.py would otherwise be imported as an empty package."""
    (tmp_path / "gosgd").symlink_to(ROOT)
    clean = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    command = [sys.executable, "-c", "import gosgd; gosgd.attach, gosgd.regularizers.Shade"]
    assert subprocess.run(command, cwd=tmp_path, env=clean, check=False).returncode == 0


@pytest.mark.slow
def test_a_copy_without_symbolic_links_is_not_installed(tmp_path) -> None:
    (tmp_path / "src/gosgd").mkdir(parents=True)
    (tmp_path / "src/gosgd/__init__.py").touch()
    (tmp_path / "src/gosgd/launch").write_text("../launch")
    (tmp_path / "setup.py").write_text((ROOT / "setup.py").read_text())
    done = subprocess.run([sys.executable, "setup.py", "--version"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert "this copy has lost its symbolic links" in done.stderr


@pytest.mark.slow
def test_a_module_that_has_been_deleted_is_not_installed_again(tmp_path) -> None:
    """After an earlier `pip install .`, the checkout's build/lib folder still contains the deleted module."""
    (tmp_path / "src").symlink_to(ROOT / "src")
    shutil.copy(ROOT / "setup.py", tmp_path)
    methods = tmp_path / "build/lib/gosgd/gossip/methods"
    methods.mkdir(parents=True)
    (methods / "deleted.py").touch()
    done = subprocess.run([sys.executable, "setup.py", "build_py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert (methods / "gosgd/exchange.py").is_file()
    assert not (methods / "deleted.py").exists()
