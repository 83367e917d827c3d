"""Tests which exchange method `gosgd run` chooses for a script and stores in the run directory for the workers."""

import shutil
import sys
from pathlib import Path

import pytest
import yaml
from support.stored_runs import STORED

from gosgd.launch.cli import run
from gosgd.launch.cli.parser import parse
from gosgd.launch.jobs.join_handshake import TorchrunJobInfo
from gosgd.launch.rendezvous.open_job import _make_job_description
from gosgd.utils.errors import UserError

BALANCED, GOSSIP = {"method": "balanced_sync"}, {"method": "gosgd"}


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"train.py": "import torch\nraise SystemExit('the launcher has run the script')"})


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def program(command):
    return run._job_definition(parse(["run", "--workers", "2", *command.split()]), {})


def stored_exchange(plan):
    plan.prepare_directory()
    plan.directory.release()
    exchange = yaml.safe_load(plan.directory.resolved.read_text())["run"]["exchange"]
    assert plan.method_traits.method == exchange["method"]
    return exchange


def exchange_of(command):
    return stored_exchange(program(command).plan_new())


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", BALANCED),
        ("--steps equal", BALANCED),
        ("--steps equal --exchange split=equal", BALANCED | {"split": "equal"}),
        ("--exchange split=[5,1]", BALANCED | {"split": [5, 1]}),
        ("--group-size 2 --exchange split=[5,5,1,1]", BALANCED | {"split": [5, 5, 1, 1]}),
        ("--exchange method=gosgd", GOSSIP),
        ("--exchange rho=0.5", GOSSIP | {"rho": 0.5}),
        ("--exchange trace=events", GOSSIP | {"trace": "events"}),
        ("--steps by-speed", GOSSIP),
        ("--listen 127.0.0.1:1", GOSSIP),
        ("--listen 127.0.0.1:1 --exchange method=balanced_sync", BALANCED),
        ("--listen 127.0.0.1:1 --exchange split=auto", BALANCED | {"split": "auto"}),
    ],
)
def test_the_command_chooses_the_method(options, expected):
    assert exchange_of(f"{options} train.py") == expected


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"train.py": "import os, gosgd as g"}, GOSSIP),
        ({"train.py": "def main():\n    from gosgd.extras.integrations.lightning import GossipCallback"}, GOSSIP),
        ({"train.py": "from gossip import GoSGD"}, GOSSIP),
        ({"train.py": "import regularizers.shade"}, GOSSIP),
        ({"train.py": "import net", "net/__init__.py": "from . import loop", "net/loop.py": "import gosgd"}, GOSSIP),
        ({"train.py": "from project.loop import fit", "src/project/loop.py": "import gosgd"}, GOSSIP),
        ({"train.py": "# import gosgd\nprint('import gosgd')", "unused.py": "import gosgd"}, BALANCED),
        ({"train.py": "import trainers.gan, configs", "trainers/gan.py": "", "configs/__init__.py": ""}, BALANCED),
        ({"train.py": "import gossip, regularizers.l2", "gossip.py": "", "regularizers/l2.py": ""}, BALANCED),
        ({"train.py": "import a, absent", "a.py": "import b", "b.py": "import a, broken", "broken.py": "("}, BALANCED),
    ],
)
def test_a_script_that_imports_gosgd_keeps_gossip(files, expected, monkeypatch):
    write(files)
    monkeypatch.syspath_prepend(Path("src").absolute())
    for name in ("gossip", "regularizers", "trainers", "configs"):  # a real launcher has not imported these yet
        monkeypatch.delitem(sys.modules, name, raising=False)
    assert exchange_of("train.py") == expected


@pytest.mark.parametrize("folder", [".", "site-packages"])
def test_a_module_that_imports_gosgd_keeps_gossip_and_is_not_run(folder, monkeypatch):
    files = {"__init__.py": "raise SystemExit", "__main__.py": "from .loop import fit", "loop.py": "import gosgd"}
    write({f"{folder}/lab/{name}": text for name, text in (files | {"plain.py": ""}).items()})
    monkeypatch.syspath_prepend(Path("site-packages").absolute())
    assert [exchange_of(f"-m {name}") for name in ("lab", "lab.loop", "lab.plain")] == [GOSSIP, GOSSIP, BALANCED]


@pytest.mark.parametrize(
    ("first", "second", "method"),
    [
        ("", "--listen 127.0.0.1:1", "balanced_sync"),
        ("--steps by-speed", "", "gosgd"),
        ("--exchange method=async_diloco", "", "async_diloco"),
        ("", "--exchange method=gosgd", "gosgd"),
    ],
)
def test_a_resumed_run_keeps_its_method_unless_the_command_names_one(first, second, method):
    exchange_of(f"{first} train.py")
    assert exchange_of(f"{second} --resume auto train.py") == {"method": method}


def test_a_run_of_an_earlier_release_resumes_with_gossip():
    shutil.copytree(STORED / "52b4b42/script", "earlier")
    assert exchange_of("--resume earlier train.py") == GOSSIP


@pytest.mark.parametrize("options", ["", "--exchange split=[5,1]"])
def test_a_host_that_joins_takes_the_method_of_the_job(options):
    first = program(f"--listen 127.0.0.1:1 {options} train.py").plan_new()
    expected = stored_exchange(first)
    plan, _ = program("--join 127.0.0.1:1 --run-dir other").plan_to_join(_make_job_description(first, "run"))
    assert stored_exchange(plan) == expected


def test_a_node_without_the_run_directory_takes_the_method_with_which_the_first_resumes():
    pytest.importorskip("nixl")
    exchange_of("--steps by-speed --run-dir first train.py")
    first = program("--resume first train.py").plan_new()
    proposal = TorchrunJobInfo(config=first.loaded.text, versions={}, directory="first", identity="other", resume=False)
    directory = program("--resume auto --run-dir second train.py").prepare_other_host(proposal)
    directory.release()
    assert (directory.path.name, yaml.safe_load(directory.resolved.read_text())["run"]["exchange"]) == (
        "second",
        GOSSIP,
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--exchange method=balanced_sync --steps by-speed", "got --steps by-speed with balanced_sync"),
        ("--exchange method=balanced_sync --exchange rho=0.5", "got rho\\b.* add --exchange method=gosgd"),
        ("--exchange batch_size=64", "balanced_sync accepts only the option split for scripts, got batch_size$"),
        ("--exchange split=[5,1] --steps equal", r"--steps equal conflicts with split=\[5, 1\]"),
        ("--exchange split=[5,1] --steps by-speed", "split applies only to balanced_sync, but the method is gosgd"),
        (
            "--exchange split=[5,1] --group-size 2",
            "one number for each rank, not all 0; the job begins with world size 4",
        ),
        ("--exchange split=[0,0]", "not all 0"),
        ("--exchange split=fast", "--exchange: split: got 'fast'"),
        ("--exchange method=fully_sync", "choose balanced_sync, "),
    ],
)
def test_options_that_do_not_fit_the_method_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        program(f"{options} train.py").plan_new()


def test_only_balanced_sync_waits_for_a_restart():
    with pytest.raises(UserError, match="got --wait-for-restart with the method gosgd"):
        exchange_of("--wait-for-restart 1m --exchange method=gosgd train.py")
