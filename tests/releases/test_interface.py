"""The public interface of each recorded release is still there with the same meaning; additions are allowed."""

import argparse
import json
from pathlib import Path
from typing import Annotated, Literal

import pytest
from interface_comparison import COMPARISONS, breaking_changes
from interface_description import describe, describe_command, describe_object, describe_yaml
from pydantic import Field, create_model
from record_interface import public_name_filter

import gosgd

HERE = Path(__file__).parent
ANNOUNCED = [
    "data[image_folder].in_memory: the default changed from True to None",
    "data[image_folder].loader_workers: the default changed from 0 to None",
    "exchange[async_diloco].bits: the default changed from 1 to 'auto'",
    "exchange[async_diloco].outer_lr: the default changed from 1.0 to 'auto'",
    "exchange[async_diloco].outer_momentum: the default changed from 0.0 to 'auto'",
]
"""Interface changes that the changelog announces. They apply only to new jobs."""
RECORDS = [
    pytest.param(path, marks=() if path.stem == "interface_1bba1c5" else pytest.mark.slow)
    for path in sorted(HERE.glob("interface_*.json"))
]


def changes_since(record):
    old = json.loads(record.read_text())
    return breaking_changes(old, describe(old["exports"], old["python"]))


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_the_interface_of_a_release_is_kept(record):
    changes = [change for change in changes_since(record) if change not in ANNOUNCED]
    assert not changes, "\n".join(["programs written for this release would break:", *changes])


def test_the_guard_notices_a_removal_and_a_changed_default_in_the_package(monkeypatch):
    monkeypatch.delattr("gosgd.gossip.entry_points.consensus_of")
    monkeypatch.setitem(gosgd.attach.__kwdefaults__, "seed", 1)
    changes = changes_since(HERE / "interface_3d812c8.json")
    assert "gosgd.consensus_of: removed" in changes
    assert "gosgd.attach: the default of seed changed from 0 to 1" in changes


def test_a_new_name_in_a_public_module_is_recorded_only_if_the_reference_lists_it(tmp_path):
    files = {
        "tests/releases/modules_old.json": json.dumps({"gossip.job": "Job"}),
        "tests/releases/interface_old.json": json.dumps({"python": {"gosgd.METHODS": {}}}),
        "docs/reference/python.md": "[`gosgd.Listed`](../../gossip/runtime/job.py) is in `gosgd.gossip.runtime.job`.",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    public = ["gosgd.METHODS", "gosgd.Listed", "gosgd.gossip.runtime.job.Job", "gosgd.gossip.runtime.job.Listed"]
    names = [*public, "gosgd.gossip.runtime.job.helper", "gosgd.Unlisted"]
    assert list(filter(public_name_filter(tmp_path, "0.11.0"), names)) == public
    assert list(filter(public_name_filter(tmp_path, "0.10.0"), names)) == names


def assert_change(section, old, new, expected):
    """Check that the entries differ by the expected breaking change, or by none if `expected` is None."""
    empty = {name: {} for name in COMPARISONS}
    changes = "\n".join(breaking_changes(empty | {section: old}, empty | {section: new}))
    if expected is None:
        assert changes == ""
    else:
        assert expected in changes


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (lambda model, rho=0.1, tau=1, *, seed=0, job=None, **options: 0, None),
        (lambda model=None, rho=0.1, seed=0, **others: 0, None),
        (lambda model, rho=0.2, *, seed=0, **options: 0, "the default of rho changed from 0.1 to 0.2"),
        (lambda model, rho=0.1, **options: 0, "the parameter seed was removed"),
        (lambda model, tau=1, rho=0.1, *, seed=0, **options: 0, "the positional parameters changed"),
        (lambda model, *, rho=0.1, seed=0, **options: 0, "the positional parameters changed"),
        (lambda model, rho=0.1, *, job, seed=0, **options: 0, "the parameter job is new and required"),
        (lambda model, rho=0.1, *, seed=0: 0, "no longer accepts **arguments"),
        (property(), "changed from function to property"),
    ],
)
def test_the_guard_accepts_only_compatible_changes_of_a_function(new, expected):
    old = describe_object("build", lambda model, rho=0.1, *, seed=0, **options: 0)
    assert_change("python", old, describe_object("build", new), expected)


def test_the_guard_reports_the_removal_of_a_method(monkeypatch):
    old = describe_object("Job", gosgd.Job)
    monkeypatch.delattr(gosgd.Job, "from_environment")
    assert_change("python", old, describe_object("Job", gosgd.Job), "Job:from_environment: removed")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"--kind": {"default": "a", "choices": "abc"}, "--new": {}}, None),
        ({"--other": {}}, "gosgd --kind: removed"),
        ({"--kind": {"default": "b", "choices": "ab"}}, "the default changed from 'a' to 'b'"),
        ({"--kind": {"default": "a", "choices": "a"}}, "now accepts only ['a']"),
        ({"--kind": {"default": "a", "action": "store_true"}}, "the number of values changed"),
        ({"--kind": {"default": "a"}, "--new": {"required": True}}, "gosgd --new: new and required"),
    ],
)
def test_the_guard_accepts_only_compatible_changes_of_a_command(options, expected):
    def described(options):
        command = argparse.ArgumentParser()
        for name, settings in options.items():
            command.add_argument(name, **settings)
        return describe_command(command, "gosgd")

    assert_change("commands", described({"--kind": {"default": "a", "choices": "ab"}}), described(options), expected)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"rho": (Annotated[float, Field(ge=0, le=64)] | Literal["auto"], 0.1), "new": (int, 1)}, None),
        ({"mode": (Literal["sync", "async", "mixed"], "sync")}, None),
        ({"rho": None}, "rho: removed"),
        ({"rho": (float, 0.2)}, "rho: the default changed from 0.1 to 0.2"),
        ({"rho": (float, ...)}, "rho: now required"),
        ({"rho": (Annotated[float, Field(gt=0, le=0.5)], 0.1)}, "rho: no longer accepts"),
        ({"mode": (Literal["sync"], "sync")}, "mode: no longer accepts"),
        ({"new": (int, ...)}, "new: new and required"),
    ],
)
def test_the_guard_accepts_only_compatible_changes_of_yaml_keys(keys, expected):
    old = {"rho": (Annotated[float, Field(gt=0, le=1)], 0.1), "mode": (Literal["sync", "async"], "sync")}
    new = {name: field for name, field in (old | keys).items() if field is not None}
    descriptions = [describe_yaml(create_model("Run", **fields)) for fields in (old, new)]
    assert_change("yaml", *descriptions, expected)
