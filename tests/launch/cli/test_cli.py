"""All commands: closed streams, full disks, locales, invalid paths and Ctrl-C."""

import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import main
from support.launching import CONFIG, environment
from support.small_disk import disk

GOSGD = [sys.executable, "-m", "gosgd"]
BUFFERED = {name: value for name, value in environment().items() if name != "PYTHONUNBUFFERED"}
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def run(*arguments: str, stdout=subprocess.PIPE, **options) -> subprocess.CompletedProcess[str]:
    """Run `gosgd` in a new interpreter with buffered output."""
    command, given = [*GOSGD, *arguments], {"env": BUFFERED} | options
    return subprocess.run(command, text=True, stdout=stdout, stderr=subprocess.PIPE, check=False, **given)


@pytest.mark.slow
@pytest.mark.parametrize("unbuffered", ["", "1"])  # unbuffered, `print` itself fails, as it does for long output
def test_broken_stdout_pipe_exits_0_and_full_disk_exits_1(unbuffered):
    given = {"env": BUFFERED | {"PYTHONUNBUFFERED": unbuffered}}
    ours, theirs = os.pipe()
    os.close(ours)
    done = run("recipes", "list", stdout=theirs, **given)
    os.close(theirs)
    assert (done.returncode, done.stderr) == (0, "")
    with Path("/dev/full").open("w") as full:
        done = run("recipes", "list", stdout=full, **given)
    assert (done.returncode, done.stderr) == (1, "gosgd: standard output: No space left on device\n")


@pytest.mark.parametrize(
    "command", [["recipes", "copy", "digits"], ["consensus", "--methods=fully_sync", "--steps", "10", "--json"]]
)
def test_full_disk_is_reported_and_leaves_no_partial_file(capsys, command):
    with disk(4) as folder:
        (folder / "other").write_bytes(bytes(4096))
        assert main([*command, f"{folder}/new"]) == 1
        assert [path.name for path in folder.iterdir()] == ["other"]
    out, err = capsys.readouterr()
    assert err == f"gosgd: {folder}/new: No space left on device\n"
    assert out.startswith("consensus error") == (command[0] == "consensus")


@pytest.mark.slow
def test_a_job_trains_with_closed_streams_few_file_descriptors_and_an_ascii_locale(job):
    """Train with closed standard streams, a low open-file limit, an ignored SIGCHLD and an ASCII locale."""

    def bare() -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_NOFILE, (24, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        for number in range(3):
            os.close(number)

    (job / "größer").mkdir()
    (job / "größer" / "job.yaml").write_text(f"# größer\n{CONFIG}", encoding="utf-8")
    command = [*GOSGD, "train", "größer/job.yaml", "train.steps=20", "run.dir=run", "--workers", "4"]
    with subprocess.Popen(command, env=BUFFERED | ASCII, preexec_fn=bare) as process:
        try:
            assert process.wait() == 0
        finally:
            process.kill()
    assert (job / "run" / "final" / "summary.json").exists()
    assert (job / "run" / "config.yaml").read_text(encoding="utf-8").startswith("# größer")


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["größer.yaml"], ["small.yaml", "run.dir=größer"]])
def test_a_path_that_the_locale_cannot_express_is_rejected_with_the_fix(job, arguments):
    (job / "größer.yaml").write_text("extends: small.yaml\nrun: {dir: größer}\n", "utf-8")
    done = run("train", *arguments, env=BUFFERED | ASCII)
    assert done.returncode == 2 and done.stderr.endswith("set the environment variable PYTHONUTF8=1\n")


def test_a_run_directory_whose_checkpoints_could_not_be_read_is_rejected(job, monkeypatch, capfd):
    (folder := job / os.fsdecode(b"na\xefve")).mkdir()
    monkeypatch.chdir(folder)
    assert main(["train", "../small.yaml"]) == 2
    assert "expected a path that is UTF-8 on disk" in capfd.readouterr().err


def test_non_utf8_path_is_printed_escaped(job):
    strict = BUFFERED | {"PYTHONIOENCODING": "utf-8:strict"}  # as in most locales
    done = run("recipes", "copy", "digits", os.fsdecode(b"na\xefve.yaml"), env=strict)
    assert (done.returncode, done.stdout, done.stderr) == (0, "na\\udcefve.yaml\n", "")


@pytest.mark.parametrize(
    ("arguments", "ending"),
    [
        (["recipes", "copy", "digits"], "which cannot be used (File name too long); expected another path"),
        (["replay"], "expected a run directory"),
        (["train", "small.yaml", "--resume"], "or the directory of an earlier run"),
    ],
)
def test_a_path_that_is_too_long_ends_with_code_2(job, capsys, arguments, ending):
    assert main([*arguments, "x" * 300]) == 2
    err = capsys.readouterr().err
    assert "got xxx" in err
    assert err.endswith(f"{ending}\n")


def test_ctrl_c_ends_the_command_while_modules_are_imported():
    """Slow imports must come after the Ctrl-C handler is installed."""
    program = """
import signal, sys
from gosgd.launch.cli.main import main

class Struck:
    def find_spec(self, name, *rest):
        if name == "pydantic":
            signal.raise_signal(signal.SIGINT)

sys.meta_path.insert(0, Struck())
sys.exit(main(["recipes", "list"]))
"""
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=BUFFERED, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "gosgd: interrupted\n")
