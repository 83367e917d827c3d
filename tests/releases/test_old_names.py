"""The first release's top-level package names still import, through an import hook."""

import importlib
import json
import shutil
import subprocess
import sys
import zipfile
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.interpreters import torchrun

import gosgd
import gosgd_old_names

ROOT = Path(__file__).parent.parent.parent
NAMES = ("gossip", "regularizers", "launch", "configs", "trainers")
EXPORTED_BY_8FAE1BD = {
    "gossip": "EASGD METHODS Downpour Exchange FullySync GoSGD Job MatrixExchange NoExchange PerSyn build"
    " consensus_error consensus_of",
    "gossip.methods": "EASGD METHODS Downpour Exchange FullySync GoSGD MatrixExchange NoExchange PerSyn",
    "gossip.methods.base": "Exchange MethodConfig METHODS",
    "regularizers": "REGULARIZERS Edm MeanSquare MutualInformation Regularizer Reve Shade VarianceConstancy",
    "regularizers.base": "Regularizer RegularizerConfig REGULARIZERS",
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Yield a folder that replaces the checkout on `sys.path`, with the import hook installed."""
    elsewhere = [entry for entry in sys.path if not any(Path(entry, name).exists() for name in NAMES)]
    monkeypatch.setattr(sys, "path", [str(tmp_path), *elsewhere])
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    gosgd_old_names.install()
    yield tmp_path
    for name in [name for name in sys.modules if name.partition(".")[0] in NAMES]:
        del sys.modules[name]


@pytest.mark.parametrize("in_checkout", [False, True])
@pytest.mark.parametrize("name", EXPORTED_BY_8FAE1BD)
def test_an_old_module_has_the_objects_of_the_new_one_and_warns_once(folder, name, in_checkout):
    if in_checkout:
        sys.path.insert(0, str(ROOT))
    package = name.partition(".")[0]
    imported = {}
    with pytest.warns(
        FutureWarning, match=f"`import {package}` is deprecated; use `from gosgd import {package}`"
    ) as caught:
        old = importlib.import_module(name)
        exec(f"from {name} import *", imported)
    assert [warning.filename for warning in caught] == [__file__]
    new = importlib.import_module(f"gosgd.{name}")
    for attribute in EXPORTED_BY_8FAE1BD[name].split():
        assert getattr(old, attribute) is imported[attribute] is getattr(new, attribute)


def test_the_replacement_that_the_warning_names_works():
    from gosgd import gossip, regularizers

    assert gossip.build is gosgd.build
    assert regularizers is gosgd.regularizers


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("file", ["{}.py", "{}/__init__.py", "{}/train.py", "{}/job.yaml"])
def test_a_module_or_folder_of_the_user_is_not_hidden(folder, name, file):
    path = folder / file.format(name)
    path.parent.mkdir(exist_ok=True)
    path.write_text("OWNER = 'user'")
    module = importlib.import_module(name)
    assert Path(module.__file__ or module.__path__[0]).is_relative_to(folder)
    if path.name == "train.py":
        assert importlib.import_module(f"{name}.train").OWNER == "user"
    for submodule in ("methods", "base", "cli"):  # gosgd's submodules must not leak into the user's package
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(f"{name}.{submodule}")


def test_a_package_of_a_finder_that_is_added_later_is_not_hidden(folder):
    """Editable installations of other projects add such finders."""
    (folder / "project").mkdir()
    (folder / "project/gossip.py").write_text("OWNER = 'user'")

    class Finder:
        def find_spec(self, name, path, target=None):
            return PathFinder.find_spec(name, [str(folder / "project")])

    sys.meta_path.append(Finder())
    assert importlib.import_module("gossip").OWNER == "user"


@pytest.mark.parametrize(("file", "found"), [("job.sh", True), ("__init__.py", False)])
def test_only_a_package_called_launch_replaces_the_old_entry_point(folder, file, found):
    (folder / "launch").mkdir()
    (folder / "launch" / file).touch()
    assert (find_spec("launch.train") is not None) == found


def torchrun_with_the_hook(arguments):
    gosgd_old_names.install()
    return torchrun(arguments)


@pytest.mark.slow
def test_torchrun_starts_the_old_entry_point(tmp_path):
    settings = ["digits", "train.epochs=1", "run.tensorboard=false", "--resume", "auto"]
    arguments = ["--standalone", "--nproc-per-node=2", "-m", "launch.train", *settings]
    with Command(tmp_path, arguments, environment(), torchrun_with_the_hook) as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    warnings = [line for line in err.splitlines() if "deprecated" in line]
    assert warnings == ["gosgd: warning: `-m launch.train` is deprecated; use `-m gosgd train`"]
    assert json.loads((tmp_path / "runs/digits/final/summary.json").read_text())["workers"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("build", ["build_wheel", "build_editable"])
def test_an_installation_activates_the_hook_without_importing_anything_else(tmp_path, build):
    project = tmp_path / "project"
    (project / "src").mkdir(parents=True)
    (project / "src/gosgd").symlink_to(ROOT / "gosgd")
    for name in ("setup.py", "pyproject.toml", "README.md", "src/gosgd_old_names.py", "src/gosgd_old_names.pth"):
        shutil.copy(ROOT / name, project / name)
    program = f"from setuptools import build_meta; build_meta.{build}('dist')"
    built = subprocess.run([sys.executable, "-c", program], cwd=project, capture_output=True, text=True)
    assert built.returncode == 0, built.stderr
    with zipfile.ZipFile(next(project.glob(f"dist/gosgd-{gosgd.__version__}-*.whl"))) as wheel:
        wheel.extractall(tmp_path / "site")

    program = (
        "import site, sys, importlib.util, encodings.utf_8_sig; before = set(sys.modules); site.addsitedir('site');"
        "print(*set(sys.modules) - before, importlib.util.find_spec('gossip').name)"
    )
    started = subprocess.run([sys.executable, "-IS", "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert started.stdout.split() == ["gosgd_old_names", "gossip"], started.stderr


def test_user_error_is_caught_under_its_released_import_path():
    from gosgd.configs.support.errors import UserError

    with pytest.raises(UserError, match="no_such_method"):
        gosgd.METHODS.get("no_such_method")


@pytest.mark.parametrize("find", [find_spec, importlib.import_module])
def test_launch_exists_only_as_the_parent_of_the_old_entry_point(folder, find):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("launch")
    assert find("launch.train")
