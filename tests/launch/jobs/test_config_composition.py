"""Config inheritance (`extends`), `${...}` interpolation, and the error list of `gosgd validate`."""

from pathlib import Path

import pytest
import yaml
from support.commands import main

from gosgd.configs import ConfigError, dump, load
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.config import RunConfig

pytestmark = pytest.mark.usefixtures("job")


def loaded(text, *overrides):
    Path("job.yaml").write_text(text)
    return load("job.yaml", overrides, RunConfig)


def test_extends_chain_is_merged_key_by_key():
    Path("study").mkdir()
    Path("study/base.yaml").write_text("extends: digits\noptimizer: {lr: 0.5}\nrun: {dir: 'runs/${name}-${seed}'}")
    Path("study/sync.yaml").write_text("extends: base.yaml\nexchange: {method: persyn, tau: 3}\ntrain: {steps: 7}")
    same = ["optimizer.lr=0.5", "run.dir=runs/mine-4", "exchange={method: persyn, tau: 3}", "train.steps=7"]
    run = loaded("extends: study/sync.yaml\nname: mine", "seed=4").config
    assert run == load("digits", [*same, "name=mine", "seed=4"], RunConfig).config


def test_interpolation_preserves_types_and_uses_overrides_and_defaults():
    text = "extends: small.yaml\nname: ${seed}\nrun:\n  eval_every: ${run.log_every}\n  log_every: ${model.hidden[0]}"
    run = loaded(text, "model.hidden=[9]", "run.dir=m${optimizer.momentum}-${optimizer.schedule.name}").config
    assert (run.name, run.run.eval_every, run.run.dir) == ("3", 9, "m0.0-constant")


@pytest.mark.parametrize("resume", ["never", "auto"])
def test_run_dir_interpolation_uses_command_line_overrides(resume):
    Path("runs/s0-w3").mkdir(parents=True)
    Path("runs/s0-w3/config.resolved.yaml").write_text(dump(load("digits", [], RunConfig).config))
    run = read_run_config(
        "digits", ["run.dir=runs/s${seed}-w${run.workers}", "seed=5"], workers=3, resume=resume
    ).config
    assert run.run.dir == "runs/s5-w3"


def test_interpolation_is_resolved_per_sweep_run():
    Path("job.yaml").write_text("extends: small.yaml\nrun: {eval_every: '${train.steps}'}")
    assert [one.loaded.config.run.eval_every for one in combinations("job.yaml", ["train.steps=4,8"])] == [4, 8]


@pytest.mark.parametrize(
    ("text", "value", "warning"),
    [
        ("${question}", "${question}", "stays as text"),
        ("do ${task} with ${model}", "do ${task} with ${model}", "stays as text"),
        ("costs ${ or ${}", "costs ${ or ${}", None),
        (r"\${seed} \\${seed}", r"${seed} \${seed}", None),
        ("hello ${name}", "hello small", "becomes 'small'"),
    ],
)
def test_literal_strings_survive_config_dump_and_reload(text, value, warning):
    found = loaded(f"extends: small.yaml\nmodel: {{name: 'parts:linear', prompt: '{text}'}}")
    assert found.config.model.prompt == value
    assert warning in found.warnings[0] if warning else not found.warnings
    stored = dump(found.config)
    assert yaml.safe_load(stored)["model"]["prompt"] == value
    assert loaded(stored).config == found.config


def test_legacy_run_config_is_not_interpolated():
    Path("config.resolved.yaml").write_text(Path("small.yaml").read_text().replace("run: {", "run: {dir: 's${seed}', "))
    run = load("config.resolved.yaml", ["name=n${seed}"], RunConfig).config
    assert (run.run.dir, run.name) == ("s${seed}", "n3")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("extends: digit", "job.yaml:1: extends: no file and no recipe.*did you mean 'digits'"),
        ("extends: [digits]", "job.yaml:1: extends: got a list"),
        ("extends: job.yaml", "got a cycle"),
        ("extends: bad.yaml\noptimizer: {momentum: 0.5}", "^bad.yaml:3: optimizer.lr: got -1"),
        ("extends: digits\nrun: {dir: 's${sed}'}", "job.yaml:2: run.dir: .*did you mean 'seed'"),
        ("extends: digits\nrun: {dir: s${seed}}", "job.yaml:2: .* in quotes"),
        ("extends: digits\nseed: ${train.step}", "job.yaml:2: seed: .*did you mean 'steps'"),
        ("extends: digits\nseed: ${optimizer.lr}", "job.yaml:2: seed: got 0.1, expected an integer"),
        ("extends: digits\nseed: ${name}\nname: ${seed}", r"circular references \(name -> seed -> name\)"),
    ],
)
def test_invalid_composition_is_reported_with_file_and_line(text, message):
    Path("bad.yaml").write_text("extends: digits\noptimizer:\n  lr: -1")
    with pytest.raises(ConfigError, match=message):
        loaded(text)


def test_interpolation_beyond_size_limit_is_rejected():
    doubling = "".join(f"  k{index + 1}: ${{model.k{index}}}${{model.k{index}}}\n" for index in range(60))
    with pytest.raises(ConfigError, match="expand to over 4 MiB"):
        loaded(f"extends: digits\nmodel:\n  name: parts:linear\n  k0: x\n{doubling}")


def test_validate_lists_all_problems(capsys):
    wrong = ["seed=-1", "optimizer.lr=0", "train.clip=x", "run.dir=${nothing}", "model.hiden=1", "exchange.rho=x"]
    assert main(["validate", "small.yaml", *wrong]) == 2
    assert [line.split("'")[1] for line in capsys.readouterr().err.splitlines()] == wrong


def test_default_task_options_can_be_set_without_task_name():
    task = load("digits", ["task.label_smoothing=0.1", "task.class_weights=[1, 2]"], RunConfig).config.task
    assert (task.name, task.label_smoothing, task.class_weights) == ("classification", 0.1, [1, 2])
    with pytest.raises(ConfigError, match=r"task\.label_smoothing: got an unknown key"):
        load("gpt", ["task.label_smoothing=0.1"], RunConfig)


def test_run_directory_containing_interpolation_syntax_can_be_resumed():
    Path("s${seed}").mkdir()
    Path("s${seed}/config.resolved.yaml").write_text(dump(load("digits", [], RunConfig).config))
    assert read_run_config("digits", [], resume="s${seed}").config.run.dir == "s${seed}"


@pytest.mark.parametrize(
    "section",
    [
        "optimizer: {lr: '1e-3', schedule: {name: cosine, warmup: '5'}}",
        "model: {name: mlp, hidden: ['16', '8']}",
        "exchange: {rho: '0.5'}",
        "exchange: {method: matrix, schedule: ring, tau: '8', blocks: '4', overlap_steps: '1'}",
        "exchange: {method: balanced_sync, split: ['1', '2.5']}",
        "regularizers: [{name: shade, weight: '0.01'}]",
        "simulate: {step_time: '1', jitter: '0.5'}",
    ],
)
def test_quoted_numbers_equal_plain_ones(section):
    text = f"extends: digits\n{section}"
    assert loaded(text).config == loaded(text.replace("'", "")).config


def test_quoted_numbers_stay_text_for_keys_that_may_take_text():
    run = loaded("extends: digits\ndata: {name: table, path: '1', target: '2'}\nmodel: {name: 'a:b', size: '3'}").config
    assert (run.data.path, run.data.target, run.model.options()) == ("1", "2", {"size": "3"})


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ("gosgd, tau: 8", "persyn; this method has rho (exchanges per step)"),
        ("async_diloco, tau: 8", "persyn; this method has period (steps between exchanges)"),
        ("matrix, schedule: ring, period: 8", "of async_diloco; this method has tau (steps between exchanges)"),
        ("persyn, tau: 8, leave_host: 0.5", "leave_host is an option of gosgd"),
        ("fully_sync, rho: 1", "rho is an option of gosgd, persyn"),
    ],
)
def test_a_key_of_another_method_names_that_method_and_the_equivalent(keys, hint, capsys):
    assert main(["validate", "digits", f"exchange={{method: {keys}}}"]) == 2
    assert f"{hint}\n" in capsys.readouterr().err
