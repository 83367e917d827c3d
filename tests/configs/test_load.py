"""Loading of files, recipes and overrides, and dumping."""

import importlib
from pathlib import Path
from typing import Any

import pytest
import yaml
from loader_schema import GOOD, CnnConfig, GossipConfig, MlpConfig, NoneConfig, Schema
from loading import FIELDS, mistake, read

from gosgd.configs import ConfigError, Custom, dump, recipe_path, recipes
from gosgd.configs import load as load
from gosgd.trainers.config import RunConfig

loader = importlib.import_module("gosgd.configs.loader")  # the module, whose internals some tests access

pytestmark = pytest.mark.usefixtures("in_a_folder_of_its_own")


def test_valid_file_loads_with_source_text_and_raw_data() -> None:
    loaded = read(GOOD, "train.lr=1e-4")
    assert loaded.config.model == MlpConfig(width=3)
    assert loaded.config.exchange == GossipConfig(rho=0.02)
    assert loaded.config.train.lr == 1e-4
    assert (loaded.path, loaded.text) == (Path("run.yaml"), GOOD)
    assert loaded.data == {
        "model": {"name": "mlp", "width": 3},
        "exchange": {"method": "gosgd", "rho": 0.02},
        "train": {"steps": 5, "lr": 1e-4},
    }


def test_values_are_coerced_to_tuple_path_and_float() -> None:
    loaded = read("model: {name: cnn, channels: [1, 2]}\ntrain: {steps: 1, lr: 1, precision: half}\ndir: runs/x\n")
    assert loaded.config.model == CnnConfig(channels=(1, 2))
    assert loaded.config.dir == Path("runs/x")
    assert loaded.config.train.lr == 1.0 and isinstance(loaded.config.train.lr, float)


def test_custom_component_keeps_arbitrary_options() -> None:
    model = read("model: {name: 'my.module:Net', depth: 3, scale: .inf, on: off}\ntrain: {steps: 1}\n").config.model
    assert isinstance(model, Custom)
    assert model.options() == {"depth": 3, "scale": float("inf"), "on": "off"}


@pytest.mark.parametrize("written", ["on", "off", "yes", "no", "010", "1:30", "0x10", "1_000", "2024-01-01", "=", "<<"])
def test_values_that_yaml_1_1_would_implicitly_convert_stay_strings(written: str) -> None:
    assert read(GOOD, f"name={written}").config.name == written


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("1e-4", 1e-4),
        ("1E5", 1e5),
        ("-.5", -0.5),
        ("3.", 3.0),
        ("+2", 2),
        ("-0", 0),
        ("-.inf", float("-inf")),
        ("~", None),
    ],
)
def test_numbers_and_null_are_read_as_in_yaml_1_2(written: str, value: float | None) -> None:
    data = read(GOOD + f"extras: [{{name: 'a:b', x: {written}}}]\n").data
    assert data["extras"][0]["x"] == value
    assert type(data["extras"][0]["x"]) is type(value)


def test_anchors_aliases_and_merge_keys_are_followed() -> None:
    text = "model: &m {name: mlp, width: 2}\nevaluator: *m\nextras:\n- {<<: *m, width: 9}\ntrain: {steps: 1}\n"
    config = read(text, "evaluator.width=5").config
    assert (config.model, config.evaluator, config.extras) == (
        MlpConfig(width=2),
        MlpConfig(width=5),
        [MlpConfig(width=9)],
    )
    assert mistake(text.replace("width: 2", "width: x")) == (
        "run.yaml:1: model.width: got 'x' (text), expected an integer\n"
        "run.yaml:1: evaluator.width: got 'x' (text), expected an integer"
    )


def test_a_byte_order_mark_and_windows_line_ends_are_accepted() -> None:
    assert read(b"\xef\xbb\xbf" + GOOD.replace("\n", "\r\n").encode()).config == read(GOOD).config


def test_overriding_model_or_method_name_keeps_only_options_the_new_one_supports() -> None:
    text = "model: {name: mlp, width: 7}\nexchange: {method: gosgd, rho: 0.5}\ntrain: {steps: 1}\n"
    assert read(text, "exchange.method=none").config.exchange == NoneConfig()
    assert read(text, "exchange.method=gosgd").config.exchange == GossipConfig(rho=0.5)
    assert read(text, "model.name=cnn", "model.channels=[3]").config.model == CnnConfig(channels=(3,))
    assert "override 'model.width=3': model.width: got an unknown key" in mistake(
        text, "model.name=cnn", "model.width=3"
    )
    misspelt = text.replace("rho:", "roh: 1, rho:")
    assert mistake(misspelt, "exchange.method=none").startswith("run.yaml:2: exchange.roh: got an unknown key")


def own_model(shape: object, width: int = 1) -> None:
    """Custom component that has one of the options of `gpt`."""


own_samples = [(0.0, 0)]


@pytest.mark.parametrize(
    ("recipe", "override", "section"),
    [
        ("digits", "train.epochs=3", {"epochs": 3}),
        ("digits_persyn", "exchange.rho=0.1", {"method": "persyn", "rho": 0.1}),
        ("digits", f"data.name={__name__}:own_samples", {"name": f"{__name__}:own_samples", "batch_size": 16}),
        ("gpt", "optimizer.schedule.name=constant", {"name": "constant", "warmup": 40}),
        ("gpt", f"model.name={__name__}:own_model", {"name": f"{__name__}:own_model", "width": 128}),
        (
            "gpt",
            "optimizer.name=torch.optim:Adagrad",
            {"name": "torch.optim:Adagrad", "lr": 16e-3, "weight_decay": 0.1},
        ),
        ("digits", "exchange.method=gosgd.gossip.methods.none:NoExchange", None),
    ],
)
def test_override_drops_conflicting_file_options(recipe: str, override: str, section: Any) -> None:
    found: Any = load(recipe, [override], RunConfig).data
    *path, last = override.partition("=")[0].split(".")
    for name in path:
        found = found[name]
    found.pop("schedule", None)
    assert found == (section or {last: override.partition("=")[2]})


def test_mutually_exclusive_overrides_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"train: got steps=100 and epochs=2.0, expected exactly one of them; set the"):
        load("digits", ["train.steps=100", "train.epochs=2"], RunConfig)


def test_option_override_is_rejected_if_later_override_selects_method_without_that_option() -> None:
    message = mistake(GOOD, "exchange.rho=0.5", "exchange.method=none")
    assert message.startswith("override 'exchange.rho=0.5': exchange.rho: got an unknown key")


def test_overrides_can_set_nested_keys_replace_sections_and_append_list_items() -> None:
    text = "model: {name: mlp}\nextras: [{name: mlp, width: 1}, {name: cnn}]\ntrain: {steps: 1}\nlabels:\n"
    loaded = read(
        text,
        "extras.0.width=7",
        "extras.2={name: cnn, channels: [3]}",
        "extras.3.name=mlp",
        "labels.a=1",
        "labels.b=2",
        "evaluator.name=mlp",
        "train={steps: 3, note: 'a=b'}",
        "train.milestones.0=5",
        "train.steps=4",
        " name =x=y",
        "dir=",
    )
    assert loaded.config.extras == [MlpConfig(width=7), CnnConfig(), CnnConfig(channels=(3,)), MlpConfig()]
    assert loaded.config.labels == {"a": 1, "b": 2}
    assert loaded.config.evaluator == MlpConfig()
    assert (loaded.config.train.steps, loaded.config.train.note, loaded.config.train.milestones) == (4, "a=b", [5])
    assert (loaded.config.name, loaded.config.dir) == ("x=y", None)


def test_quoted_override_preserves_hash_character() -> None:
    assert read(GOOD, "name='exp #2'").config.name == "exp #2"


def test_numeric_override_stays_string_for_string_field() -> None:
    config = read(GOOD, "name=20240612", "train.note=1e-4").config
    assert (config.name, config.train.note) == ("20240612", "1e-4")


@pytest.fixture
def _digits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "recipes"
    folder.mkdir()
    (folder / "digits.yaml").write_text(GOOD)
    (folder / "mnist.yaml").write_text(GOOD)
    monkeypatch.setattr(loader, "RECIPES", folder)


@pytest.mark.usefixtures("_digits")
def test_a_recipe_is_found_by_name_and_a_file_of_that_name_wins() -> None:
    assert recipes() == ["digits", "mnist"]
    assert load("digits", [], Schema).path == recipe_path("digits") == loader.RECIPES / "digits.yaml"
    Path("digits").mkdir()
    assert load("digits", [], Schema).path == recipe_path("digits")
    Path("mnist").write_text(GOOD)
    assert load("mnist", [], Schema).path == Path("mnist")


@pytest.mark.usefixtures("_digits")
@pytest.mark.parametrize(
    ("source", "message"),
    [
        (
            "digts",
            "no file and no recipe called 'digts'; did you mean 'digits'?; expected a path or one of digits, mnist",
        ),
        ("conf/x.yaml", "no file and no recipe called 'conf/x.yaml'; expected a path or one of digits, mnist"),
        (
            "recipes/mnist.yaml/x",
            "no file and no recipe called 'recipes/mnist.yaml/x'; expected a path or one of digits, mnist",
        ),
        ("recipes", "recipes: got a directory, expected a YAML file"),
        ("\0", "\\x00: cannot read the file (embedded null byte)"),
    ],
)
def test_a_source_that_cannot_be_read_is_a_config_error(source: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(source, [], Schema)
    assert str(caught.value) == message


@pytest.mark.usefixtures("_digits")
def test_unknown_recipe_raises_with_suggestion() -> None:
    with pytest.raises(ConfigError) as caught:
        recipe_path("../digits")
    assert str(caught.value) == "no recipe called '../digits'; did you mean 'digits'?; expected one of digits, mnist"


def test_message_reports_when_no_recipes_are_installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader, "RECIPES", tmp_path)
    with pytest.raises(ConfigError, match="expected a path or the name of a recipe \\(none is installed\\)"):
        load("digits", [], Schema)


def test_overlong_path_raises_config_error() -> None:
    with pytest.raises(ConfigError, match=r"x\.\.\.: cannot read the file \(File name too long\)"):
        load("x" * 5000, [], Schema)


def test_oversized_config_file_is_rejected() -> None:
    with Path("model.safetensors").open("wb") as file:
        file.truncate(2**24 + 1)
    with pytest.raises(ConfigError, match=r"model\.safetensors: got a file of more than 4 MiB, expected"):
        load("model.safetensors", [], Schema)


def test_dump_includes_defaults_in_schema_order_and_round_trips() -> None:
    config = read(GOOD, "evaluator={name: 'a.b:C', z: .inf, a: on}", "dir=x/y", "name='1e-4'").config
    text = dump(config)
    assert list(yaml.safe_load(text)) == FIELDS.split(", ")
    assert "name: '1e-4'" in text
    assert "\n  steps: 5\n  lr: 0.1\n  stop: each\n" in text
    assert "evaluator:\n  name: a.b:C\n  z: .inf\n  a: 'on'\n" in text
    assert read(text).config == config
    assert dump(read(text).config) == text
