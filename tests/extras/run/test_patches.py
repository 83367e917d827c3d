"""Patching another library fails loudly if the library has renamed or removed the patched attribute."""

import importlib
import inspect
import subprocess
import sys
import zipfile

import pytest
import torch
from torch.optim import Optimizer

from gosgd.configs import load
from gosgd.launch.jobs.memory_check import _optimizer_state_bytes
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError
from gosgd.utils.patches import warn_if_missing, when_imported, wrap
from gosgd.utils.replaced_attributes import OPTIONAL_ATTRIBUTES, REPLACED

HEALTH_CHECK = "_accelerator_graph_capture_health_check"
HEALTH_CHECK_OF_TORCH_2_10 = "_cuda_graph_capture_health_check"


def memory_of(optimizer):
    run = load("digits", [f"optimizer={optimizer}"], RunConfig).config
    return _optimizer_state_bytes(run, [torch.zeros(10, requires_grad=True)])


def test_the_question_of_adam_to_the_gpu_is_also_replaced_under_its_name_in_torch_2_10(monkeypatch):
    """In torch 2.10.0, `Adam.step` calls the CUDA graph health check under this name (torch/optim/optimizer.py)."""
    asked = []
    monkeypatch.delattr(Optimizer, HEALTH_CHECK, raising=False)
    monkeypatch.setattr(Optimizer, HEALTH_CHECK_OF_TORCH_2_10, lambda self: asked.append(self), raising=False)
    monkeypatch.setattr(torch.optim.Adam, "step", lambda self: getattr(self, HEALTH_CHECK_OF_TORCH_2_10)())
    memory_of("{name: adam}")
    assert asked == []


def test_the_memory_estimate_works_with_a_version_of_torch_without_the_patched_function(monkeypatch):
    for name in (HEALTH_CHECK, HEALTH_CHECK_OF_TORCH_2_10):
        monkeypatch.delattr(Optimizer, name, raising=False)
    assert memory_of("{name: sgd, momentum: 0.9}") == 40


def test_a_function_that_a_library_lacks_is_not_wrapped():
    with pytest.raises(UserError, match=r"got torch \S+, whose module has no attribute 'renamed'"):
        wrap("torch", torch.optim, "renamed")(print)


@pytest.mark.parametrize(("target", "name"), [(torch.optim, "SGD"), (torch.utils.data.DataLoader, "__init__")])
def test_an_attribute_that_is_not_listed_is_not_replaced(target, name):
    before = getattr(target, name)
    with pytest.raises(AssertionError, match=f"add {name} of"):
        wrap("torch", target, name)(print)
    assert getattr(target, name) is before


def test_the_lack_of_an_attribute_that_old_versions_do_not_have_is_reported(caplog):
    warn_if_missing("transformers", object(), "_run_epoch")
    assert "has no _run_epoch, so with local steps" in caplog.text


def print_missing_attributes(owners):
    for owner in owners:
        module, _, kind = owner.partition(":")
        target = importlib.import_module(module)
        target = getattr(target, kind) if kind else target
        for name in set(REPLACED[owner].split()) - OPTIONAL_ATTRIBUTES.keys():
            if not hasattr(target, name) and f"self.{name}" not in inspect.getsource(target):
                print("missing:", owner, name)
    return 0


@pytest.mark.slow
def test_the_installed_libraries_have_all_listed_attributes(tmp_path, with_libraries):
    owners = [owner for owner in REPLACED if importlib.util.find_spec(owner.replace(":", ".").partition(".")[0])]
    assert "missing:" not in with_libraries(tmp_path, print_missing_attributes, owners)


def test_a_module_is_adapted_at_the_end_of_its_import(tmp_path, monkeypatch):
    (tmp_path / "library_of_a_test.py").write_text("def double(x):\n    return 2 * x\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setitem(REPLACED, "library_of_a_test", "double")
    when_imported("library_of_a_test", lambda module: wrap("it", module, "double")(lambda double, x: double(x) + 1))
    assert importlib.import_module("library_of_a_test").double(2) == 5
    del sys.modules["library_of_a_test"]


def test_other_modules_of_the_same_loader_are_not_adapted(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "libraries.zip", "w") as archive:
        for name in ("first_in_zip", "second_in_zip"):
            archive.writestr(f"{name}.py", "")
    monkeypatch.syspath_prepend(tmp_path / "libraries.zip")
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    adapted = []
    when_imported("first_in_zip", lambda module: adapted.append(module.__name__))
    for name in ("first_in_zip", "second_in_zip"):
        importlib.import_module(name)
        del sys.modules[name]
    assert adapted == ["first_in_zip"]


@pytest.mark.slow
def test_importing_gosgd_and_its_callbacks_replaces_nothing():
    code = """
import lightning, torch, transformers
kinds = torch.utils.data.DataLoader, torch.nn.parallel.DistributedDataParallel, transformers.Trainer, lightning.Trainer
before = [dict(vars(kind)) for kind in kinds]
import gosgd.extras.integrations.lightning, gosgd.extras.integrations.transformers
from gosgd import *
assert before == [dict(vars(kind)) for kind in kinds]
"""
    subprocess.run([sys.executable, "-c", code], check=True)
