"""The examples run with the commands in their first lines, and also under torchrun and as a single process."""

import re
import shutil
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.commands import main as gosgd
from support.interpreters import python, torchrun
from support.run_files import warnings_in

from gosgd.gossip.communication.membership.shm_directory import root

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent


@pytest.mark.parametrize(
    ("script", "program", "workers", "steps"),
    [
        ("library_use.py", torchrun, 3, 400),
        ("library_use.py", python, 1, 400),
    ],
)
@pytest.mark.in_ci("library_use.py-torchrun-3-400")
def test_an_example_ends_with_one_consensus_model_and_a_clean_shared_memory(script, program, workers, steps, tmp_path):
    given = environment()
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        given.pop(name, None)
    options = ["--standalone", f"--nproc-per-node={workers}"] if program is torchrun else []
    with Command(ROOT, [*options, f"examples/{script}"], given, program) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    found = re.findall(rf"consensus of (\d) workers after {steps} steps: accuracy (0\.\d+|1\.000)", out)
    assert len(found) == 1, out + err
    assert int(found[0][0]) == workers
    assert float(found[0][1]) > 0.85
    assert not warnings_in(tmp_path, err)
    assert not list(root().glob("*gosgd-*"))


def test_an_example_runs_with_the_command_in_its_first_lines(tmp_path, monkeypatch, capfd):
    (command,) = re.findall(r"^gosgd (run .*)$", (ROOT / "examples/library_use.py").read_text(), re.M)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    assert gosgd(command.split()) == 0
    assert "consensus of 3 workers" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("script", "model"), [("replicated.py", "consensus.pt"), ("sharded.py", "consensus/.metadata")], ids=["ddp", "fsdp"]
)
@pytest.mark.in_ci("ddp")
def test_workers_of_two_processes_save_the_consensus(script, model, tmp_path):
    words = ["--standalone", "--nproc-per-node=4", str(ROOT / "examples" / script)]
    with Command(tmp_path, words, environment(), torchrun) as process:
        _, err = process.communicate()
    assert process.returncode == 0, err
    assert (tmp_path / model).exists()
    assert not warnings_in(tmp_path, err)


SHORT = "train.steps=24 seed=0 optimizer.lr=0.1"
COMMANDS = {
    "accelerate_loop": "run --workers 2 examples/accelerate_loop.py",
    "library_use": "run --workers 3 examples/library_use.py",
    "my_script": "run --workers 2 examples/my_script.py",
    "train_gpt2": "run --workers 2 examples/train_gpt2.py",
    "train_lightning": "run --workers 2 examples/train_lightning.py",
    "divided": "--standalone --nproc-per-node=2 examples/divided.py",
    "epochs_loop": "train examples/epochs_loop.yaml train.epochs=2",
    "gan_loop": "train examples/gan_loop.yaml train.steps=120",
    "gpt_loop": "train examples/gpt_loop.yaml train.steps=30",
    "relay_sum": "train digits train.steps=24 exchange.method=matrix exchange.schedule=relay_sum:chain"
    " exchange.rule=relay_sum:RelaySum",
    "custom_rules": f"sweep custom_rules.yaml {SHORT}",
    "peer_rules": f"sweep peer_rules.yaml {SHORT}",
    "rules": f"sweep rules.yaml data.name=digits {SHORT} --workers 4",
    "shards": f"sweep shards.yaml data.name=digits {SHORT} --workers 4",
    "sparse_loco": f"sweep sparse_loco.yaml {SHORT}",
    "stragglers": f"sweep stragglers {SHORT}",
}


@pytest.mark.nightly
@pytest.mark.parametrize("example", COMMANDS)
def test_an_example_is_neither_stopped_nor_warned(example, tmp_path):
    words = COMMANDS[example].split()
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    folder = tmp_path if "examples/" in COMMANDS[example] else tmp_path / "examples"
    program = [torchrun] if words[0] == "--standalone" else []
    with Command(folder, words, environment(), *program) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    assert not warnings_in(tmp_path, out + err)
