"""Invalid input gives exit code 2 and a message of one or two lines, and leaves no files or processes."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import main
from support.launching import CONFIG, OWN, environment, job_directories, processes
from support.ports import free_port
from support.small_disk import disk

FILES = {
    "an unknown key": (CONFIG.replace("seed:", "sead:"), r"bad\.yaml:2: sead: got an unknown key.*did you mean 'seed'"),
    "an unknown method": (
        CONFIG.replace("gosgd", "gossgd"),
        r"bad\.yaml:6: exchange\.method: got unknown exchange method 'gossgd'.*did you mean 'gosgd'",
    ),
    "missing data": (
        CONFIG.replace("{name: digits", "{name: mnist, root: nowhere"),
        r"bad\.yaml:3: data: .*nowhere",
    ),
    "more samples than there are": (
        CONFIG.replace("batch_size: 32", "train_samples: 100000"),
        r"bad\.yaml:3: data: got data\.train_samples 100000, expected at most",
    ),
    "a model that does not fit the data": (
        OWN.replace("{name: 'parts:linear'}", "{name: vgg16}"),
        r"bad\.yaml:3: model: .*vgg16.* got samples of shape \(4,\), expected images",
    ),
    "a batch too small for the variance constancy loss": (
        CONFIG + "regularizers: [{name: vcl, n: 20}]\n",
        r"bad\.yaml:9: regularizers: got a batch of 32 and subset size n = 20, expected a batch of at least 2n = 40",
    ),
    "a pattern that fits no layer": (
        CONFIG + "regularizers: [{name: shade, layers: ['features.*']}]\n",
        r"bad\.yaml:9: regularizers: got layer pattern 'features\.\*', which matches no layer; expected one",
    ),
    "a part that cannot be imported": (
        CONFIG.replace("{name: mlp, hidden: [16]}", "{name: 'nowhere:Model'}"),
        r"bad\.yaml:4: model: cannot import 'nowhere'",
    ),
}
ARGUMENTS = {
    "a missing file": (["smal.yaml"], r"no file and no recipe called 'smal\.yaml'"),
    "a bad override": (["small.yaml", "train.stepps=3"], r"override 'train\.stepps=3': train\.stepps: .*'steps'"),
    "a missing path for a recipe": (
        ["gpt", "data.path=lost.txt"],
        r"^gosgd: override 'data\.path=lost\.txt': data\.path: ",
    ),
    "a missing path for a file": (
        ["small.yaml", "data.name=table", "data.path=lost.csv"],
        r"^gosgd: override 'data\.path=lost\.csv': data: table: found no file",
    ),
    "a value that does not fit a recipe": (["digits", "data.batch_size=5000"], r"^gosgd: (?!.*digits\.yaml).*5,?000"),
    "more workers than ranks": (
        ["small.yaml", "--workers", "9", "run.max_workers=8"],
        r"got 9 workers, expected at most run\.max_workers = 8",
    ),
    "no workers": (["small.yaml", "--workers", "0"], r"got 0 workers, expected 1 to 1024"),
    "workers that are no number": (
        ["small.yaml", "--workers", "two"],
        r"gosgd train: --workers: got 'two', expected a whole number",
    ),
    "an unknown option": (
        ["small.yaml", "--worker", "2"],
        r"gosgd train: got --worker, which is unknown; did you mean '--workers'\?",
    ),
    "a run directory that is taken": (["small.yaml", "run.dir=taken"], r"run\.dir: got taken, which is not empty"),
    "a run directory below a file": (["small.yaml", "run.dir=small.yaml/run"], r"run\.dir: got .*which is a file"),
    "a run directory where none can be": (["small.yaml", "run.dir=/proc/run"], r"run\.dir: got /proc/run, where"),
    "a home of nobody": (["small.yaml", "run.dir=~nobody-here/run"], r"run\.dir: got ~nobody-here/run.*home"),
    "a run of nobody": (["small.yaml", "--resume", "~nobody-here/run"], r"got ~nobody-here/run.*home"),
    "too many epochs": (["small.yaml", "train.epochs=1e308"], r"train\.epochs: got 1e\+308, expected"),
    "two run directories": (
        ["small.yaml", "--resume", "taken", "run.dir=new"],
        r"--resume: got taken and run\.dir new, expected one directory, because a run is resumed in place",
    ),
    "no run to resume": (["small.yaml", "--resume", "taken"], r"--resume: got taken, expected auto, never, or"),
}


def refuse(folder: Path, capsys, *arguments: str) -> str:
    """Return the message with which `gosgd train` rejects the arguments, and check that it has no side effects."""
    before = sorted(path for path in folder.rglob("*") if "__pycache__" not in path.parts)
    try:
        code = main(["train", *arguments])
    except SystemExit as stop:  # raised by argparse
        code = stop.code
    out, err = capsys.readouterr()
    assert code == 2, err
    assert out == ""
    assert 1 <= len(err.splitlines()) <= 2, err
    assert err.startswith("gosgd")
    assert "Traceback" not in err
    assert sorted(path for path in folder.rglob("*") if "__pycache__" not in path.parts) == before
    assert processes(folder) == []
    assert job_directories() == []
    return err


@pytest.mark.parametrize(("text", "expected"), FILES.values(), ids=FILES.keys())
def test_invalid_config_is_reported_with_file_line_and_key(job, capsys, text, expected):
    (job / "bad.yaml").write_text(text)
    assert re.search(expected, refuse(job, capsys, "bad.yaml"))


@pytest.mark.parametrize(("arguments", "expected"), ARGUMENTS.values(), ids=ARGUMENTS.keys())
@pytest.mark.slow
def test_invalid_command_line_argument_is_reported(job, capsys, arguments, expected):
    (job / "taken").mkdir()
    (job / "taken" / "notes.txt").write_text("mine")
    assert re.search(expected, refuse(job, capsys, *arguments))


def test_insufficient_shared_memory_is_rejected_with_required_size(job, capsys, monkeypatch):
    with disk(64) as folder:
        monkeypatch.setenv("GOSGD_SHM_DIR", str(folder))
        err = refuse(job, capsys, "small.yaml")
    assert re.search(rf"shared memory: got 65,536 bytes free in {folder}, expected [\d,]+ bytes; enlarge it", err)


def test_full_disk_is_rejected_without_leaving_files(job, capsys):
    with disk(8) as folder:
        err = refuse(job, capsys, "small.yaml", f"run.dir={folder}/run")
        assert list(folder.iterdir()) == []
    assert err.startswith(f"gosgd: run.dir: got {folder}/run, where nothing can be written (No space left on device); ")


def test_missing_shared_memory_directory_is_rejected(job, capsys, monkeypatch):
    monkeypatch.setenv("GOSGD_SHM_DIR", str(job / "nowhere"))
    assert "which does not exist; set GOSGD_SHM_DIR" in refuse(job, capsys, "small.yaml")


@pytest.mark.slow
@pytest.mark.nightly
def test_unknown_config_key_exits_with_code_2_without_traceback(job):
    done = subprocess.run(
        [sys.executable, "-m", "gosgd", "train", "small.yaml", "exchange.roh=0.1"],
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert re.fullmatch(r"gosgd: .*exchange\.roh: got an unknown key.*did you mean 'rho'\?\n", done.stderr)


@pytest.mark.slow
def test_under_torchrun_all_ranks_exit_2_and_only_rank_0_prints_the_error(job):
    c_locale = {"LC_ALL": "C"}
    name = "ö" * 150  # 300 bytes

    def start(rank: int) -> subprocess.Popen[str]:
        place = {"RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_RANK": str(rank)}
        return subprocess.Popen(
            [sys.executable, "-m", "gosgd", "train", "small.yaml", f"run.dir={name}"],
            env=environment() | c_locale | place | {"MASTER_ADDR": "localhost", "MASTER_PORT": str(port)},
            stderr=subprocess.PIPE,
            encoding="utf-8",
        )

    with free_port() as port, contextlib.ExitStack() as ends:
        ranks = [ends.enter_context(start(rank)) for rank in range(2)]
        for process in ranks:
            ends.callback(process.kill)
        said_by = [process.communicate()[1] for process in ranks]
    assert [process.returncode for process in ranks] == [2, 2], said_by
    assert said_by[0] == f"gosgd: got {name}, which cannot be used (File name too long); expected another path\n"
    assert said_by[1] == ""
    assert job_directories() == []


def test_a_warm_up_that_is_longer_than_the_run_is_only_a_warning(job, capsys):
    overrides = ["optimizer.schedule={name: cosine, warmup: 100}", "train.steps=20"]
    assert main(["train", "small.yaml", *overrides, "--dry-run"]) == 0
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.startswith("optimizer.schedule.warmup: got 100 steps in a run of 20 steps per worker")
    assert "the learning rate rises to only 20% of optimizer.lr" in warning
