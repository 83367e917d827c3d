"""A resumed run keeps the stored value of every key that the user has not set, and prints the keys that change."""

import math
import os
from pathlib import Path

import pytest
import yaml
from support.stored_runs import RUNS, STORED, copy_of

from gosgd.configs import loader
from gosgd.configs.loader import dump, flatten
from gosgd.launch.cli.main import main
from gosgd.launch.cluster.yaml_job import load_yaml_job
from gosgd.launch.jobs.join_handshake import TorchrunJobInfo
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

OWN_FILE = """\
name: digits
data: {name: digits}
model: {name: cnn}
optimizer: {name: sgd, lr: 0.05}
exchange: {method: gosgd}
train: {epochs: 2}
"""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def changes(name, run):
    """Return the keys whose value in `run` differs from the stored run's, with the new value, or None if removed."""
    stored = flatten(RunDirectory(STORED / name).read_config())
    now = flatten(yaml.safe_load(dump(run)))
    return {key: now.get(key) for key, value in stored.items() if now.get(key) != value and key != "run.dir"}


def resumed(config, *overrides, workers=None):
    return make_plan(read_run_config(config, overrides, workers), "run").run


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
@pytest.mark.in_ci("8fae1bd/*", "1edf36b/*", "8466932/*")
def test_resuming_by_the_name_of_the_recipe_changes_only_the_overrides(name, capsys):
    recipe = yaml.safe_load((copy_of(name) / "config.yaml").read_text())["name"]
    assert changes(name, resumed(recipe, "train.steps=20")) == {"train.steps": 20}
    said = [line for line in capsys.readouterr().err.splitlines() if not line.startswith("gosgd: data: ")]
    if name.endswith("/best"):
        assert "keeps the model with the worst loss" in said.pop()
    assert said == ["run: train.steps changes from 12 to 20"]


def test_a_recipe_that_has_changed_does_not_change_the_run(tmp_path, monkeypatch):
    recipe = yaml.safe_load(loader.recipe_path("digits").read_text())
    recipe |= {"optimizer": {"name": "adamw", "lr": 0.003}, "exchange": {"method": "gosgd", "rho": 1.0}}
    (tmp_path / "digits.yaml").write_text(yaml.safe_dump(recipe))
    monkeypatch.setattr(loader, "RECIPES", tmp_path)
    copy_of("8fae1bd/gosgd")
    assert changes("8fae1bd/gosgd", resumed("digits")) == {}
    only_of_sgd = read_run_config("digits", ["optimizer.momentum=0.5"], resume="run").config
    assert changes("8fae1bd/gosgd", only_of_sgd) == {"optimizer.momentum": 0.5}


def test_a_file_sets_only_the_keys_that_it_contains(capsys):
    copy_of("8fae1bd/gosgd")
    Path("own.yaml").write_text(OWN_FILE)
    run = resumed("own.yaml", "exchange.slots=3", workers=3)
    expected = {"optimizer.lr": 0.05, "exchange.slots": 3, "train.steps": None, "train.epochs": 2, "run.workers": 3}
    assert changes("8fae1bd/gosgd", run) == expected
    assert capsys.readouterr().err.splitlines() == [
        "run: optimizer.lr changes from 0.1 to 0.05",
        "run: exchange.slots changes from 4 to 3",
        "run: train.steps changes from 12 to null",
        "run: train.epochs changes from null to 2.0",
        "run: run.workers changes from 2 to 3",
    ]


@pytest.mark.parametrize("config", ["digits", "own.yaml"])
@pytest.mark.parametrize(
    ("override", "kept", "set"),
    [
        ("exchange={method: gosgd, rho: 0.2}", {"exchange.peers": "uniform"}, {"exchange.rho": 0.2}),
        ("exchange={method: persyn, tau: 3}", {"exchange.trace": "updates"}, {"exchange.tau": 3}),
        ("optimizer.name=adam", {"optimizer.schedule.name": "cosine"}, {"optimizer.name": "adam"}),
        ("regularizers=[{name: shade, decay: 0.5}]", {"regularizers.0.weight": 0.001}, {"regularizers.0.decay": 0.5}),
        ("regularizers=[]", {"train.stop": "each"}, {"regularizers": []}),
        ("train.precision=auto", {"train.stop": "each"}, {"train.precision": "auto"}),
    ],
)
def test_an_override_leaves_the_other_keys_of_its_section(config, override, kept, set):
    copy_of("8fae1bd/gosgd")
    Path("own.yaml").write_text(OWN_FILE)
    now = flatten(yaml.safe_load(dump(read_run_config(config, [override], resume="run").config)))
    assert (kept | set).items() <= now.items()


def test_another_recipe_sets_its_keys(capsys):
    copy_of("8fae1bd/gosgd")
    run = resumed("digits_persyn")
    assert (run.exchange.method, run.train.precision) == ("persyn", "fp32")
    assert 'run: exchange.method changes from "gosgd" to "persyn"' in capsys.readouterr().err


@pytest.mark.slow
def test_the_workers_train_with_the_stored_values_in_the_folder_of_the_recipe(capsys):
    run = Path("runs/digits")
    run.parent.mkdir()
    copy_of("8fae1bd/gosgd").rename(run)
    assert main(["train", "digits", "train.steps=14", "--resume", "auto"]) == 0
    assert "runs/digits: train.steps changes from 12 to 14" in capsys.readouterr().err
    assert changes("8fae1bd/gosgd", read_run_config(str(run / "config.resolved.yaml"), []).config) == {
        "train.steps": 14
    }
    assert (run / "config.yaml").read_text() == (STORED / "8fae1bd/gosgd/config.yaml").read_text()


def test_a_new_run_has_the_present_defaults(capsys):
    assert make_plan(read_run_config("digits", []), "auto").run == read_run_config("digits", []).config
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("config", ["digits_persyn", "own.yaml"])
def test_an_option_that_the_earlier_method_did_not_use_has_the_default_of_the_new_one(config):
    """The stored configuration has `tau: 5` and `rho: null`."""
    copy_of("8fae1bd/persyn")
    Path("own.yaml").write_text(OWN_FILE)
    exchange = resumed(config, "exchange.method=gosgd").exchange
    assert (exchange.rho, exchange.trace) == (type(exchange)().rho, "updates")


def test_options_of_a_custom_component_are_kept_unless_it_is_replaced():
    resolved = copy_of("3d812c8/gosgd") / "config.resolved.yaml"
    optimizer = {"name": "torch.optim:RMSprop", "lr": 0.01, "alpha": math.inf}
    resolved.write_text(yaml.safe_dump(yaml.safe_load(resolved.read_text()) | {"optimizer": optimizer}))
    Path("own.yaml").write_text(OWN_FILE)
    for name, alpha in (("RMSprop", math.inf), ("Adagrad", None)):
        run = read_run_config("own.yaml", [f"optimizer={{name: 'torch.optim:{name}', lr: 0.01}}"], resume="run").config
        assert run.optimizer.model_dump().get("alpha") == alpha


def test_a_configuration_from_a_pipe_is_read_only_once():
    copy_of("8fae1bd/gosgd")
    reader, writer = os.pipe()
    os.write(writer, OWN_FILE.encode())
    os.close(writer)
    with os.fdopen(reader):
        assert resumed(f"/dev/fd/{reader}").exchange.peers == "uniform"


def test_the_printed_configuration_is_that_of_the_resumed_run(capsys):
    copy_of("8fae1bd/gosgd_events")
    assert main(["train", "digits", "optimizer.beta1=0.8", "--resume", "run", "--print-config"]) == 0
    printed = flatten(yaml.safe_load(capsys.readouterr().out))
    assert (printed["exchange.peers"], printed["optimizer.beta1"]) == ("uniform", 0.8)


def test_a_job_on_a_cluster_has_the_stored_settings():
    copy_of("8fae1bd/gosgd")
    job = load_yaml_job("digits", ["run.dir=run", "train.steps=20"], 1, None)
    assert changes("8fae1bd/gosgd", job.run) == {"train.steps": 20}


def test_other_hosts_agree_to_the_stored_settings():
    run = copy_of("8fae1bd/persyn")
    plan = make_plan(read_run_config("digits_persyn", ["train.steps=20"], 2), "run")
    proposal = TorchrunJobInfo(
        config=dump(plan.run), versions={}, directory=str(run.absolute()), identity="", resume=True
    )
    plan.directory.prepare(plan.loaded, 2)
    plan.directory.release()

    def agree(*overrides):
        program = YamlJobDefinition(config="digits_persyn", overrides=overrides, workers=2, resume="run")
        program.prepare_other_host(proposal)

    agree("train.steps=20")
    with pytest.raises(UserError, match=r"train\.steps: got 30 on this host and 20"):
        agree("train.steps=30")


@pytest.mark.parametrize(("overrides", "compensate"), [([], False), (["exchange.compensate=true"], True)])
def test_a_run_from_before_compensation_continues_without_it(overrides, compensate):
    """The run's learning rate was tuned without compensation, so enabling it would change the effective rate."""
    copy_of("825c959/gosgd")
    assert resumed("digits", *overrides).exchange.compensate is compensate


@pytest.mark.parametrize("config", ["digits", "own.yaml", "run/config.resolved.yaml"])
def test_a_run_from_before_automatic_checkpoints_gets_them_unless_the_user_objects(config):
    resolved = copy_of("8fae1bd/gosgd") / "config.resolved.yaml"
    stored = yaml.safe_load(resolved.read_text())
    stored["run"]["checkpoint_every"] = 0
    resolved.write_text(yaml.safe_dump(stored))
    Path("own.yaml").write_text(OWN_FILE)
    for overrides, expected in (([], "auto"), (["run.checkpoint_every=0"], 0)):
        assert read_run_config(config, overrides, resume="run").config.run.checkpoint_every == expected


def test_a_stored_wire_dtype_becomes_compress():
    (name,) = [name for name in RUNS if name.endswith("/int8")]
    assert "wire_dtype: int8" in (copy_of(name) / "config.resolved.yaml").read_text()
    assert resumed("digits", "train.steps=20").exchange.compress == "int8"


@pytest.mark.parametrize("exchange", ["{method: gosgd, wire_dtype: int8}", "{method: downpour, server: process}"])
def test_a_removed_key_in_the_file_of_a_new_job_is_rejected_with_the_fix(exchange):
    Path("job.yaml").write_text(OWN_FILE.replace("{method: gosgd}", exchange))
    with pytest.raises(UserError, match=r"job.yaml:5: .* was removed: (use compress|leave it out)"):
        read_run_config("job.yaml", [], None)
