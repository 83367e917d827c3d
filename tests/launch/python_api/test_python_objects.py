"""Functions, classes and arrays in a config are serialized for the workers and stored with the run."""

import json
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from support.commands import environment
from support.stored_runs import STORED

import gosgd
from gosgd.configs import import_object, load, stored_objects
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.launch.python_api.object_store import ObjectStore, digest
from gosgd.launch.python_api.plain_config import serialize_overrides, to_yaml_value
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

CELL = """
import torch
from gosgd.regularizers.base import Regularizer, RegularizerConfig

WIDTH = 3
SCALES = torch.tensor([1.0, 2.0])

def helper(name):
    return WIDTH + 1 if name in {"a", "b", "c", "d"} else SCALES

class Options(RegularizerConfig):
    power: float = 1.5

class Penalty(Regularizer):
    Options = Options

    def losses(self, seen, targets):
        return helper("a")
"""


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_objects, "search_path", [tmp_path])
    yield ObjectStore(tmp_path)
    stored_objects.load.cache_clear()


def run_cell(source, file="<cell 1>"):
    variables = {"__name__": "__main__"}
    exec(compile(source, file, "exec"), variables)
    return variables


def test_class_digest_is_stable_across_notebook_cells_and_calls():
    again = run_cell(f"\n# a comment\n{CELL}", "<cell 2>")
    again["Options"].of(weight=1.0)
    assert digest(again["Penalty"]) == digest(run_cell(CELL)["Penalty"])


@pytest.mark.slow
@pytest.mark.nightly
def test_object_digest_is_stable_across_processes():
    program = f"{CELL}\nfrom gosgd.launch.python_api.object_store import digest\nprint(digest(Penalty))"
    first, second = (
        subprocess.check_output([sys.executable, "-c", program], env=environment() | {"PYTHONHASHSEED": seed})
        for seed in "12"
    )
    assert first == second


@pytest.mark.parametrize("change", [("= 3", "= 4"), ("+ 1", "- 1"), ("2.0]", "2.5]"), ("1.5", "2.5"), ('"d"', '"e"')])
def test_class_digest_changes_when_a_dependency_changes(change):
    assert digest(run_cell(CELL.replace(*change))["Penalty"]) != digest(run_cell(CELL)["Penalty"])


def test_unpickled_notebook_class_and_original_have_independent_globals(store):
    cell = run_cell(CELL)
    loaded = import_object(store.import_path_for(cell["Penalty"]))
    cell["WIDTH"] = 10
    assert [kind.losses(None, {}, None) for kind in (loaded, cell["Penalty"])] == [4, 11]
    assert loaded.Options.of(weight=1.0).power == 1.5


def test_python_objects_are_converted_to_yaml_config_values(store):
    overrides = {
        "optimizer": {"name": torch.optim.Adam, "lr": np.float64(1e-5), "betas": (0.5, 0.9)},
        "seed": np.int64(3),
        "run.dir": Path("1e3"),
        "model": lambda shape: shape,
        "exchange": {"method": "matrix", "schedule": torch.eye(4)},
    }
    run = load("digits", serialize_overrides(overrides, store), RunConfig).config
    assert (run.optimizer.name, run.optimizer.lr, run.seed, run.run.dir) == ("torch.optim.adam:Adam", 1e-5, 3, "1e3")
    assert import_object(run.model.name)(7) == 7
    assert import_object(run.exchange.schedule).tolist() == np.eye(4).tolist()


def test_string_override_can_reference_function_in_main_module(store, monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "helper", run_cell(CELL)["helper"], raising=False)
    (text,) = serialize_overrides(["exchange.schedule=__main__:helper"], store)
    assert text.startswith("exchange.schedule=gosgd.objects:helper_")
    assert import_object(text.partition("=")[2])("a") == 4


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({"model": {"name": "a:b", "activation": torch.nn.GELU}}, "model.activation: got .* functools.partial"),
        ({"data": [threading.Lock()]}, "data: got .* cannot be sent to the workers .*lock"),
        ({"exchange": {"schedule": [[1], [0, 1]]}}, "expected a function or a matrix of numbers"),
        ({"regularizers": torch.nn.GELU}, "expected a list"),
    ],
)
def test_unserializable_value_is_rejected_with_its_config_key(store, config, said):
    with pytest.raises(ValueError, match=said):
        to_yaml_value(config, "", store)


def test_run_stores_pickled_objects_and_reports_unloadable_files(store, tmp_path):
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(load("digits", serialize_overrides({"model": lambda: 5}, store), RunConfig), workers=1)
    directory.release()
    shutil.rmtree(tmp_path / "objects")
    moved = directory.path.rename(tmp_path / "moved")
    path = load(moved / "config.resolved.yaml", [], RunConfig).config.model.name
    assert import_object(path)() == 5

    stored_objects.load.cache_clear()
    (file,) = moved.glob("objects/*.pickle")
    file.write_bytes(file.read_bytes()[:20])
    with pytest.raises(ValueError, match="pickle: cannot be loaded"):
        import_object(path)
    file = file.rename(file.with_name(file.name.replace(sys.implementation.cache_tag, "cpython-39")))
    with pytest.raises(ValueError, match="saved by another Python version"):
        import_object(path)
    file.unlink()
    with pytest.raises(ValueError, match="its file is not in objects/"):
        import_object(path)


def test_reading_and_reporting_a_run_unpickles_nothing(store, tmp_path):
    class Marks:
        def __reduce__(self):
            return Path.touch, (tmp_path / "unpickled",)

    shutil.copytree(STORED / "0.2.0/gosgd", tmp_path, dirs_exist_ok=True)
    path = store.import_path_for(Marks())
    config = gosgd.open_run(tmp_path).config
    config["model"]["name"] = config["exchange"]["peers"] = path
    (tmp_path / "config.resolved.yaml").write_text(json.dumps(config))
    run = gosgd.open_run(tmp_path)
    assert run.summary and run.metrics
    assert path in render_html(read_all([tmp_path]), [])
    assert main(["status", str(tmp_path)]) == 0
    assert not (tmp_path / "unpickled").exists()
    import_object(path)
    assert (tmp_path / "unpickled").exists()
