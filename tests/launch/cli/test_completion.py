"""`gosgd completion`: syntax of the scripts, and completion of commands, options and keys."""

import subprocess

import pytest
from support.optional_software import need_program

from docs.key_reference import keys
from gosgd.configs.error_messages import key_paths
from gosgd.launch.cli import main, parser
from gosgd.launch.cli.completion import SHELLS, completion_script
from gosgd.regularizers import Shade
from gosgd.trainers.config import RunConfig, RunOptions, Train
from gosgd.trainers.data.tables.table_dataset import TableConfig
from gosgd.trainers.models.cnn import CnnConfig

CASES = [
    ("gosgd tr", "train"),
    ("gosgd train digits_e", "digits_easgd digits_easgd_async"),
    ("gosgd train digits --wor", "--workers"),
    ("gosgd train digits exchange.rh", "exchange.rho="),
    ("gosgd train digits --workers 4 exchange.n_f", "exchange.n_fetch="),
    ("gosgd consensus --clock ro", "round"),
    ("gosgd recipes copy digits_p", "digits_persyn"),
    ("gosgd completion z", "zsh"),
]


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_script_has_valid_shell_syntax(shell, tmp_path, capsys):
    assert main.main(["completion", shell]) == 0
    path = tmp_path / "script"
    path.write_text(capsys.readouterr().out)
    need_program(shell)
    done = subprocess.run([shell, "-n", path], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_bash_script_returns_expected_completions(tmp_path):
    need_program("bash")
    (tmp_path / "script").write_text(completion_script(parser.parser(), "bash"))
    (tmp_path / "runs").mkdir()
    cases = [*CASES, ("gosgd train digits run.dir = ru", "runs")]  # bash splits words at "="
    tries = "\n".join(f"try {line}" for line, _ in cases)
    body = 'source ./script\ntry() { COMP_WORDS=("$@"); COMP_CWORD=$(( $# - 1 )); _gosgd; echo "${COMPREPLY[*]}"; }\n'
    done = subprocess.run(["bash", "-c", body + tries], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.splitlines() == [expected for _, expected in cases], done.stderr


def test_fish_script_returns_expected_completions(tmp_path):
    need_program("fish")
    (tmp_path / "script").write_text(completion_script(parser.parser(), "fish"))
    tries = "\n".join(f"echo (complete -C '{line}' | string replace -r '\\t.*' '' | sort)" for line, _ in CASES)
    done = subprocess.run(
        ["fish", "--no-config", "-c", f"source ./script\n{tries}"],
        cwd=tmp_path,
        env={"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
    )
    assert done.stdout.splitlines() == [expected for _, expected in CASES], done.stderr


def test_completion_includes_nested_config_keys():
    known = [*key_paths(RunConfig)]
    assert {"exchange.rho", "exchange.schedule", "train.steps", "optimizer.schedule.warmup", "seed"} <= set(known)
    assert {"model.filters", "data.augment.crop", "run.dir", "train.profile", "train.profile.start"} <= set(known)


def test_config_keys_have_type_default_and_description():
    found = {key.name: key for key in keys(RunOptions)}
    assert found["grace_s"].kind == "number >0"
    assert found["grace_s"].default == "30"
    assert found["grace_s"].meaning.startswith("graceful shutdown: seconds")
    assert found["dir"].kind == "text"
    assert all(key.meaning for key in found.values())


def test_the_type_and_range_of_a_key_are_described_in_words():
    kinds = {key.name: key.kind for config in (Train, CnnConfig, TableConfig, Shade.Options) for key in keys(config)}
    assert kinds["steps"] == f"integer ≥1, ≤{10**15}"
    assert kinds["compile"] == "true, false, reduce-overhead"
    assert kinds["filters"] == "list of integers ≥1"
    assert kinds["layers"] == "list of text"
    assert kinds["target"] == "text or integer"


def test_optional_config_section_is_listed_with_its_keys():
    found = {key.name: key for key in keys(Train)}
    assert (found["profile"].kind, found["profile"].default) == ("section", "null")
    assert found["profile.start"].default == "20"
    assert found["profile.steps"].meaning
