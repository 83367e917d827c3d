"""`gosgd launch` with a script: the arguments pass through the shell, torchrun and `gosgd run` unchanged."""

import re
import subprocess

import pytest
import yaml
from torch.distributed.run import parse_args as parse_torchrun

from gosgd.extras.run.launcher.script_plan import script_choices
from gosgd.launch.cli.main import main
from gosgd.launch.cli.parser import parse

ARGUMENTS = ["--log", "a b", "it's", '"$HOME"', "$(HOME)", "$$", "`id`;", "", "--", "--nodes", "k=v", "é: #{{ x }}"]
NODES = ["--nodes", "2", "--workers-per-node", "3"]
POD = ["--image", "lab/train:1", "--shared-memory", "1Gi", "--storage-claim", "training"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A working directory with a script, and a `python` that records its arguments and fails."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my train.py").touch()
    (tmp_path / "train.py").touch()
    (tmp_path / "bin").mkdir()
    for name, text in {
        "python": "[[ $2 = *.gpu_check ]] && exit ${GPU_CHECK:-0}; printf '%s\\0' \"$@\" > started; exit 3",
        "scontrol": "echo first",
        "srun": 'while [[ $1 == --* ]]; do shift; done; SLURM_NODEID=1 exec "$@"',
        "squeue": "exit 1",
        "sleep": "exit 1",
    }.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    for name, value in {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "first", "SLURMD_NODENAME": "first"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("HOSTNAME", "train-1")
    return tmp_path


def started_by(folder, *command):
    """Run a generated script, and return the arguments with which it called `python`."""
    assert subprocess.run(command, check=False).returncode == 3
    return (folder / "started").read_text().split("\0")[:-1]


def options_of_run(arguments):
    """Parse the arguments of `python -m torch.distributed.run`, and return the options that `gosgd run` receives."""
    torchrun = parse_torchrun(arguments[2:])
    assert (torchrun.module, torchrun.training_script, torchrun.nproc_per_node) == (True, "gosgd", "3")
    given = parse(torchrun.training_script_args)
    assert (given.command, given.resume) == ("run", "auto")
    return given


def manifests(path):
    return {document["kind"]: document for document in yaml.safe_load_all(path.read_text())}


def test_slurm_starts_a_script_with_its_arguments_and_options(folder):
    options = ["--run-dir", "my run", "--grace", "1m", "--checkpoint-every", "0", "--setup", "true"]
    assert main(["launch", "slurm", "my train.py", *NODES, *options, "--", *ARGUMENTS]) == 0
    given = options_of_run(started_by(folder, "bash", "my run/slurm.sh"))
    assert given.script == ["--", "my train.py", *ARGUMENTS]
    assert (given.run_dir, given.grace, given.checkpoint_every) == (str(folder / "my run"), 60, 0)
    assert {"#SBATCH --job-name=my_train", "#SBATCH --no-kill"} < {
        *(folder / "my run/slurm.sh").read_text().split("\n")
    }


@pytest.mark.parametrize(("options", "grace_s"), [([], 600), (["--grace", "1m"], 60)])
def test_a_raised_signal_time_extends_the_grace_period_or_warns(folder, capsys, options, grace_s):
    assert main(["launch", "slurm", "train.py", *NODES, "--setup", "true", "--signal-before", "10m", *options]) == 0
    assert ("workers get only --grace = 60 of the 600 s" in capsys.readouterr().err) == bool(options)
    assert options_of_run(started_by(folder, "bash", "runs/train/slurm.sh")).grace == grace_s


def test_slurm_forwards_training_options_and_starts_one_worker_per_gpu_group(folder):
    options = ["--steps", "equal", "--group-size", "2", "--exchange", "method=async_diloco", "--exchange", "period=5"]
    assert (
        main(["launch", "slurm", "train.py", "--nodes", "2", "--gpus-per-node", "6", "--setup", "true", *options]) == 0
    )
    given = options_of_run(started_by(folder, "bash", "runs/train/slurm.sh"))
    exchange = {"method": "async_diloco", "period": 5}
    assert script_choices(given) == {"steps": "equal", "group_size": 2, "exchange": exchange}
    assert "#SBATCH --gpus-per-node=6" in (folder / "runs/train/slurm.sh").read_text()


def test_a_stateful_set_starts_a_module_with_its_arguments(folder):
    assert main(["launch", "kubernetes", "-m", "package.train", *NODES, *POD, "--", *ARGUMENTS]) == 0
    script = manifests(folder / "runs/train/kubernetes.yaml")["ConfigMap"]["data"]["node.sh"]
    given = options_of_run(started_by(folder, "sh", "-c", script))
    assert (given.is_module, given.run_dir, given.script) == (True, "runs/train", ["--", "package.train", *ARGUMENTS])


@pytest.mark.parametrize("elastic", [[], ["--elastic"]])
def test_a_script_does_not_start_on_a_node_without_a_usable_gpu(folder, monkeypatch, elastic):
    monkeypatch.setenv("GPU_CHECK", "2")
    script = ["train.py", "--nodes", "2", "--gpus-per-node", "2", *elastic]
    assert main(["launch", "slurm", *script, "--setup", "true"]) == main(["launch", "kubernetes", *script, *POD]) == 0
    in_pod = manifests(folder / "runs/train/kubernetes.yaml")["ConfigMap"]["data"]["node.sh"]
    for command in (["bash", "runs/train/slurm.sh"], ["sh", "-c", in_pod]):
        assert subprocess.run(command, check=False).returncode == 2
    assert not (folder / "started").exists()


def test_double_dash_before_config_argument_is_accepted():
    given = parse(["launch", "slurm", *NODES, "--", "digits", "train.steps=5"])
    assert (given.config, given.overrides) == ("digits", ["train.steps=5"])


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["slurm", "missing.py"], "got the script missing.py, expected a readable file"),
        (["slurm", "-m", "missing.train"], "-m: got missing.train, expected a module"),
        (
            ["slurm", "train.py", "lr=1"],
            "got lr=1 after a script, expected the script's arguments at the end, after `--`",
        ),
        (["slurm", "train.py", "--", "a\nb"], r"argument of the script: .* control character U\+000A"),
        (["slurm", "train.py", "--run-dir", "a\rb"], r"--run-dir: .* control character U\+000D"),
        (["slurm", "train.py", "--grace", "5m"], "--signal-before: got 120, expected at least --grace = 300"),
        (["slurm", "train.py", "--restarts", "-1"], "restarts: got -1"),
        (["slurm", "train.py", "--exchange", "split=[2,1]"], "one number for each rank.* begins with world size 6"),
        (["slurm", "train.py", "--elastic", "--exchange", "split=[2,1,1,2,1,1]"], "begins with world size 3"),
        (
            ["slurm", "digits", "--run-dir", "here"],
            "--run-dir applies only to scripts, but got the configuration digits",
        ),
        (["kubernetes", "a\nb.py", *POD], r"script: .* control character U\+000A"),
        (["kubernetes", "train.py", "--image", "lab/train:1"], "pass --shared-memory"),
    ],
)
def test_invalid_arguments_are_rejected_without_writing_files(folder, capsys, arguments, said):
    assert main(["launch", arguments[0], *NODES, *arguments[1:]]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(said, line)
    assert not (folder / "runs").exists()
