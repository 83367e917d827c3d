"""Hosts compare their copies of the code and the data."""

from pathlib import Path

import pytest
from support.hosts import why_no_nixl

from gosgd.extras.run.config import Script
from gosgd.launch.jobs.local_files import LocalFiles

needs_nixl = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
FILES = {
    "train.py": "from net import build\nimport torch\n\ntorch.load('labels.pt')\ntorch.save(build(), 'out/model.pt')\n",
    "net/__init__.py": "from .layers import build\n",
    "net/layers.py": "def build():\n    return 'relu'\n",
    "unused.py": "",
    "labels.pt": "0 1 1",
    "images/cat/1.png": "a cat",
    "out/model.pt": "weights",
}
SCRIPT = """
import time

import torch

import gosgd

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, rho=0.5):
    while True:
        model(torch.ones(1)).relu().sum().backward()
        optimizer.step()
        time.sleep(0.05)
"""


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"train.py": FILES["train.py"].replace("\n", "  # a note\r\n"), "unused.py": "a = 1", "out/model.pt": ""}, ""),
        ({"train.py": FILES["train.py"] + "print()"}, "different code from the first host of the job, in the script;"),
        ({"net/layers.py": "def build():\n    return 'tanh'\n"}, "in net/layers.py;"),
        ({"labels.pt": "0 1 0"}, "different data from the first host of the job, in labels.pt;"),
        ({"images/cat/1.png": "a dog"}, "in --data;"),
    ],
)
def test_hosts_compare_only_code_and_data_files_in_use(tmp_path, monkeypatch, capsys, changes, expected):
    found = []
    for host, files in (("a", FILES), ("b", FILES | changes)):
        for name, text in files.items():
            (tmp_path / host / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / host / name).write_text(text)
        monkeypatch.chdir(tmp_path / host)
        found.append(
            LocalFiles.from_script(Script(path="train.py", arguments=("--data", str(Path("images").resolve()))))
        )
    found[1].warn_of_differences(found[0])
    said = capsys.readouterr().err
    assert expected in said
    assert len(said.splitlines()) == bool(expected)


@pytest.mark.slow
@needs_nixl
def test_joining_host_with_modified_script_is_rejected_unless_command_line_names_script(host, address):
    a, b = host("a"), host("b")
    (a.folder / "train.py").write_text(SCRIPT)
    (b.folder / "train.py").write_text(SCRIPT.replace("relu", "tanh"))
    a.start("run", "--listen", address, "--workers", "1", "train.py")
    a.trains((0, 0))
    b.start("run", "--join", address)
    b.says("got different code on this host than in the job, in the script")
    assert b.command.wait() == 2
    assert not (b.folder / "runs").exists()
    b.start("run", "--join", address, "train.py")
    b.trains((1, 0))
    assert "warning: this host has different code" in b.errors()


@pytest.mark.slow
@needs_nixl
def test_joining_host_with_different_labels_logs_warning(host, address):
    a, b = host("a"), host("b")
    for one, name, shift in ((a, "rows.csv", 0), (b, "copy.csv", 1)):
        (one.folder / name).write_text("x,y\n" + "".join(f"{row / 7},{(row + shift) % 2}\n" for row in range(200)))
    a.begin(address, "--workers", "1", "data={name: table, path: rows.csv, target: y}", "train.steps=1000000")
    a.trains((0, 0))
    b.start("train", "--join", address, "data.path=copy.csv")
    b.says("joining the job")
    assert "warning: this host has different data from the first host of the job, in data.path;" in b.errors()


@pytest.mark.slow
@needs_nixl
def test_joining_host_with_another_model_module_is_rejected(host, address):
    a, b = host("a"), host("b")
    for one, activation in ((a, "ReLU"), (b, "Tanh")):
        layers = f"nn.Flatten(), nn.Linear(64, 10), nn.{activation}()"
        (one.folder / "net.py").write_text(f"from torch import nn\ndef build():\n    return nn.Sequential({layers})\n")
    a.begin(address, "--workers", "1", "data={name: digits}", "model={name: 'net:build'}", "train.steps=1000000")
    a.trains((0, 0))
    b.start("train", "--join", address)
    b.says("got different code on this host than on the first host of the job, in net.py")
    assert b.command.wait() == 2
