"""Control characters are rejected in values written to scripts, manifests or printed commands."""

import sys

import pytest

from gosgd.launch.cli.main import main

SLURM = ["launch", "slurm", "small.yaml", "--nodes", "2", "--workers-per-node", "1"]
KUBERNETES = ["launch", "kubernetes", *SLURM[2:], "--image", "train:1", "--shared-memory", "1Gi"]
HOSTS = ["train", "small.yaml", "--hosts", "a,b"]


def refusal(folder, capsys, arguments):
    """Return the one-line error with which a command is rejected, and check that it wrote no files."""
    before = sorted(folder.rglob("*"))
    assert main(arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.removesuffix("\n").isprintable()
    assert sorted(folder.rglob("*")) == before
    return err


@pytest.mark.slow
@pytest.mark.parametrize("command", [SLURM, KUBERNETES], ids=["slurm", "kubernetes"])
@pytest.mark.parametrize("code", ["000A", "000D", "0000", "0009", "001B", "007F", "0085", "2028", "2029"])
def test_a_run_directory_with_a_control_character_is_rejected(job, capsys, command, code):
    said = refusal(job, capsys, [*command, f'run.dir="runs/a\\u{code}echo second line"'])
    assert said.startswith("gosgd: run.dir: got 'runs/a\\")
    assert f"with the control character U+{code}, expected" in said


@pytest.mark.parametrize(
    ("command", "option"),
    [
        *((SLURM, option) for option in ("--setup", "--partition", "--account", "--mem", "--time")),
        *((KUBERNETES, option) for option in ("--image", "--namespace", "--storage-claim", "--secret", "--memory")),
        (HOSTS, "--resume"),
    ],
)
def test_an_option_with_a_line_break_is_rejected(job, capsys, command, option):
    assert r"got '10\n'" in refusal(job, capsys, [*command, option, "10\n"])


@pytest.mark.parametrize("override", ["run.dir='a\nb'", "train.steps=5\n"])
def test_hosts_option_rejects_override_containing_newline(job, capsys, override):
    assert "control character U+000A" in refusal(job, capsys, [*HOSTS, override])


def test_environment_paths_with_control_characters_are_rejected(job, capsys, monkeypatch):
    folder = job / "a\nb"
    folder.mkdir()
    (folder / "small.yaml").write_text((job / "small.yaml").read_text())
    with monkeypatch.context() as changed:
        changed.chdir(folder)
        assert "working directory: got" in refusal(job, capsys, [*SLURM, f"run.dir={job}/run"])
    with monkeypatch.context() as changed:
        changed.setattr(sys, "executable", str(folder / "python"))
        assert "path of Python: got" in refusal(job, capsys, SLURM)
    monkeypatch.setenv("XDG_STATE_HOME", str(folder))
    assert "secret file: got" in refusal(job, capsys, HOSTS)


def test_unicode_letters_and_spaces_are_accepted_in_run_directory(job):
    name = "größe\u3000试验"
    assert main([*SLURM, f"run.dir={name}"]) == 0
    assert f"run='{job / name}'\n" in (job / name / "slurm.sh").read_text()
