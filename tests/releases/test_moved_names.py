"""Module paths and names of earlier releases resolve to the current objects."""

import importlib
import json
import pickle
import pkgutil
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import gosgd
from gosgd._compat import MOVED, current_module
from gosgd.configs import load
from gosgd.configs.loader import RECIPES
from gosgd.launch.consensus.cases import Case
from gosgd.trainers.config import RunConfig

ROOT = Path(__file__).parents[2]
RELEASED = [
    entry
    for record in sorted(Path(__file__).parent.glob("modules_*.json"))
    for entry in json.loads(record.read_text()).items()
]
"""Each released module, with its classes and functions without a leading underscore."""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # Lightning's imports warn
def test_every_released_module_still_has_its_classes_and_functions():
    missing = []
    for path, names in RELEASED:
        module = importlib.import_module(f"gosgd.{path}")
        missing += [f"{path}:{name}" for name in names.split() if not hasattr(module, name)]
        assert hasattr(module, "__path__") or module is sys.modules[current_module(f"gosgd.{path}")]
    assert missing == []


def test_every_old_name_in_the_table_resolves():
    for old in MOVED:
        if ":" in old and not old.endswith("*"):
            assert pkgutil.resolve_name(f"gosgd.{old}") is not None


def test_old_imports_of_every_form_give_the_current_objects():
    from gosgd.gossip.kinds import base
    from gosgd.gossip.lifecycle.supervision import Failure, Supervision

    from gosgd.gossip.methods.gosgd import GoSGDConfig

    assert base.Kind is Supervision is type(gosgd.Exchange.kind)
    assert Failure is base.Failure
    assert GoSGDConfig is gosgd.GoSGD.Options
    assert gosgd.gossip.job.Job is gosgd.Job
    imported = {}
    exec("from gosgd.gossip.communication_matrices import *; from gosgd.configs import *", imported)
    assert imported["Together"] is imported["SyncMixing"]
    assert imported["Loaded"] is imported["LoadedConfig"]


def test_the_regularized_layers_are_described_as_in_0_7_0(tmp_path):
    from gosgd.launch.programs.regularized_layers import describe_regularized_layers

    def describe(*overrides):
        return describe_regularized_layers(load(RECIPES / "digits.yaml", overrides, RunConfig))

    assert describe() == []
    heading, layer = describe("model={name: mlp, hidden: [4]}", "regularizers=[{name: shade}]")
    assert heading == "shade regularizes 1 layer:" and layer.startswith("  ")
    (line,) = describe("regularizers=[{name: shade}]", f"data={{name: table, path: {tmp_path}/no.csv, target: y}}")
    assert line.startswith("the regularized layers cannot be listed") and "no.csv" in line


@pytest.mark.parametrize(
    ("codes", "expected"), [(["", ""], "5"), (["Rule", ""], "5 (1 for executed code)"), (["Rule"], "1")]
)
def test_the_repeats_of_a_consensus_experiment_are_described_as_in_0_7_0(codes, expected):
    from gosgd.launch.tools.consensus.results import repeats_of

    curves = [SimpleNamespace(case=Case("matrix", None, None, None, None, code)) for code in codes]
    assert repeats_of(curves, SimpleNamespace(repeats=5)) == expected


def test_a_pickle_with_an_old_path_and_name_loads():
    loaded = pickle.loads(b"cgosgd.gossip.membership.member\nMember\n(I3\nI1\ntR.")
    assert (type(loaded).__name__, loaded.rank, loaded.generation) == ("WorkerId", 3, 1)


def test_a_misspelled_name_is_still_an_error():
    with pytest.raises(ModuleNotFoundError, match=r"gosgd\.gossip\.queue\.nothing"):
        importlib.import_module("gosgd.gossip.queue.nothing")
    assert not hasattr(gosgd.gossip.methods.matrix, "nothing")


@pytest.mark.slow
def test_an_old_module_path_runs_as_a_program():
    done = subprocess.run([sys.executable, "-m", "gosgd.gossip.central.server_process"], capture_output=True, text=True)
    # The module ran, and failed for lack of an argument.
    assert 'parameter_server/server_process.py", line' in done.stderr


def test_only_the_compatibility_tests_use_old_module_paths():
    folders = "benchmarks configs docs examples gosgd/extras gosgd/utils gossip launch regularizers tests trainers"
    files = [path for folder in folders.split() for path in (ROOT / folder).rglob("*") if "releases" not in path.parts]
    texts = (path.read_text() for path in files if path.suffix in (".py", ".md", ".sh", ".yaml"))
    used = {name for text in texts for name in re.findall(r"\bgosgd(?:\.\w+)+", text)}
    assert len(used) > 500
    # The only exception is this default value, which a release has published.
    assert [name for name in used if current_module(name) != name] == [gosgd.Job.server[1]]
