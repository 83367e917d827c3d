"""`train.init_from`, `train.freeze` and `optimizer.groups`."""

import copy
import shutil
from collections import OrderedDict
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.single_worker import train
from torch import nn

from gosgd.configs import load
from gosgd.launch.jobs.config_on_resume import with_stored_settings
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.trainers.checkpoints.final_model import save_model
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.evaluation.completed_run import load_completed_run
from gosgd.trainers.optim import optimizers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

MODEL = f"model={{name: '{__name__}:network'}}"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def network(classes=10):
    return nn.Sequential(OrderedDict(flat=nn.Flatten(), body=nn.Linear(64, 8), head=nn.Linear(8, classes)))


def loaded(*overrides):
    return load("digits", [MODEL, *overrides], RunConfig)


def warm_start(model, source):
    start = WarmStart(loaded(f"train.init_from={source}").config, model)
    start.load()
    return start.describe(Encoding(task=None, classes=0))


def test_init_from_loads_final_model_and_frozen_layers_stay_unchanged():
    loss = train("digits", MODEL).summary["loss"]
    Path("run").rename("first")
    second = train("digits", MODEL, "seed=1", "train.init_from=first", "train.freeze=[body]")
    assert (second.metrics[0]["step"], second.metrics[0]["test_loss"]) == (0, loss)
    before, after = (load_file(f"{name}/final/model.safetensors") for name in ("first", "run"))
    assert {name for name in before if torch.equal(before[name], after[name])} == {"body.weight", "body.bias"}
    shutil.rmtree("first")
    assert second.evaluate()["loss"] == second.summary["loss"]
    assert torch.equal(load_completed_run(RunDirectory("run")).model.body.weight, after["body.weight"])


def test_changed_target_scale_is_not_reported_as_changed_input_normalization(capsys):
    regression = ["data={name: table, path: rows.csv}", "model={name: mlp}", "task={name: regression}"]
    Path("rows.csv").write_text("x,y\n" + "".join(f"{x % 7},{x}\n" for x in range(50)))
    train("digits", *regression)
    Path("rows.csv").write_text("x,y\n" + "".join(f"{x % 7},{10 * x}\n" for x in range(50)))
    make_plan(load("digits", [*regression, "train.init_from=run", "train.keep_encoding=false"], RunConfig), "never")
    said = capsys.readouterr().err
    assert "the target normalization was recomputed" in said and "input normalization" not in said


def test_warm_start_can_keep_tabular_feature_encoding_despite_new_category(capsys):
    table = ["data={name: table, path: rows.csv, test_path: test.csv}", "model={name: mlp}", "task={name: regression}"]
    rows = "x,kind,y\n" + "".join(f"{x},{'bcd'[x % 3]},{x + x % 3}\n" for x in range(50))
    for name in ("rows.csv", "test.csv"):
        Path(name).write_text(rows)
    rmse = train("digits", *table).summary["rmse"]
    Path("run").rename("first")
    Path("rows.csv").write_text(rows + "70,a,90\n")
    warm = [*table, "train.init_from=first"]
    make_plan(load("digits", [*warm, "train.keep_encoding=false"], RunConfig), "never")
    assert "set train.keep_encoding=true" in capsys.readouterr().err
    with pytest.raises(UserError, match="normalize=false, expected true"):
        make_plan(load("digits", [*warm, "train.keep_encoding=true", "data.normalize=false"], RunConfig), "never")
    assert train("digits", *warm).metrics[0]["test_rmse"] == rmse
    shutil.rmtree("first")
    make_plan(load("run/config.resolved.yaml", ["train.init_from=null"], RunConfig), "auto")
    assert "has categories such as 'a'" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "classes", "shard_size"), [("ViT", 2, "1GB"), ("ViT", 3, "1GB"), ("Dinov2", 2, "2KB")]
)
@pytest.mark.in_ci("ViT-2-1GB", "Dinov2-2-2KB")
def test_a_folder_of_save_pretrained_is_loaded_although_transformers_renames_tensors(family, classes, shard_size):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "image_size": 8, "patch_size": 4}
    config, build = (getattr(transformers, family + suffix) for suffix in ("Config", "ForImageClassification"))
    source, model = (build(config(**sizes, num_labels=count)) for count in (2, classes))
    source.save_pretrained("saved", max_shard_size=shard_size)
    expected = source.state_dict() | ({} if classes == 2 else model.classifier.state_dict(prefix="classifier."))
    expected = copy.deepcopy(expected)
    assert len(warm_start(model, "saved")) == (1 if classes == 2 else 3)
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
    wrapper = nn.ModuleDict({source.base_model_prefix: build(source.config).base_model})
    warm_start(wrapper, "saved")
    assert all(torch.equal(tensor, expected[name]) for name, tensor in wrapper.state_dict().items())


def test_launcher_lists_tensors_that_are_not_loaded(capsys):
    state = network(classes=3).state_dict()
    state["other"] = state.pop("body.bias")
    torch.save(state, "weights.pt")
    make_plan(loaded("train.init_from=weights.pt", "train.freeze=[body]"), "never")
    assert [line.partition("init_from: ")[2] for line in capsys.readouterr().err.splitlines()] == [
        "loading 1 of 4 tensors from weights.pt",
        "body.bias is frozen but not loaded: it is not in the file",
        "head.weight is not loaded: its shape is [10, 8], but [3, 8] in the file",
        "head.bias is not loaded: its shape is [10], but [3] in the file",
        "other is not loaded: it is not in the model",
    ]


@pytest.mark.parametrize(("key", "prefix"), [("state_dict", "model."), ("model", "module."), ("model", "_orig_mod.")])
def test_warm_start_loads_third_party_checkpoint_formats(key, prefix):
    source, model = network(), network()
    torch.save({key: source.state_dict(prefix=prefix), "epoch": 3}, "last.ckpt")
    assert len(warm_start(model, "last.ckpt")) == 1
    torch.testing.assert_close(model.state_dict(), source.state_dict(), rtol=0, atol=0)


def test_tied_weights_load_from_single_state_dict_key():
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
    model[1].weight = model[0].weight
    torch.save({"0.weight": torch.eye(2)}, "tied.pt")
    assert warm_start(model, "tied.pt") == ["train.init_from: loading 2 of 2 tensors from tied.pt"]


@pytest.mark.slow
def test_lora_adapter_loads_without_base_model_weights():
    peft = pytest.importorskip("peft")
    source, model = (peft.get_peft_model(network(), peft.LoraConfig(target_modules=["body"])) for _ in range(2))
    save_model(source, Path("adapter"), with_base=False)
    assert len(warm_start(model, "adapter")) == 1
    assert torch.equal(model.body.lora_A.default.weight, source.body.lora_A.default.weight)


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("train.init_from=absent", "does not exist"),
        ("train.keep_encoding=true", "expected a run of gosgd train"),
        ("train.init_from=text.pt", "cannot be read"),
        ("train.init_from=module.pt", "pickled objects"),
        ("train.init_from=other.pt", r"with weight \[2, 2\].*such as body.weight \[8, 64\]"),
        ("train.freeze=[haed]", "matches no parameter.*did you mean 'head'"),
        ("train.freeze=['*']", "the whole model"),
        ("optimizer.groups=[{match: tail, lr: 1}]", "matches no parameter"),
        ("optimizer.groups=[{match: '*', lr: 1}, {match: head, lr: 2}]", "in earlier groups"),
        ("optimizer.groups=[{match: head, lr: -1}]", "groups.0: lr: got -1, expected a number > 0"),
        (
            "optimizer.groups=[{match: head, beta1: 0.5}]",
            "groups.0: beta1: got an option that this optimizer's parameter groups cannot have",
        ),
        ("optimizer={name: 'torch.optim:SGD', groups: [{match: head, lrr: 1}]}", "did you mean 'lr'"),
    ],
)
def test_invalid_warm_start_options_are_rejected_before_training(override, message):
    Path("text.pt").write_text("hello")
    torch.save(network(), "module.pt")
    torch.save(nn.Linear(2, 2).state_dict(), "other.pt")
    with pytest.raises(UserError, match=f"^override .*{message}"):
        make_plan(loaded(override), "never")


def optimizer_of(model, section):
    return optimizers.build(loaded(f"optimizer={section}").config.optimizer, model.parameters(), model)


@pytest.mark.parametrize(
    "section",
    [
        "{name: adamw, decay: weights, groups: [{match: 'head.*', lr: 0.1, weight_decay: 0.5, beta1: 0.3}]}",
        "{name: 'torch.optim:AdamW', groups: [{match: head.weight, lr: 0.1, weight_decay: 0.5, betas: [0.3, 0.999]},"
        " {match: head, lr: 0.1, weight_decay: 0, betas: [0.3, 0.999]}, {match: '*.bias', weight_decay: 0}]}",
    ],
    ids=["built-in", "custom"],
)
def test_parameter_groups_match_torch_optimizer(section):
    model, inputs = network().double(), torch.randn(5, 64).double()
    plain = copy.deepcopy(model)
    head = {"lr": 0.1, "betas": (0.3, 0.999)}
    groups = [
        {"params": [plain.body.weight]},
        {"params": [plain.body.bias], "weight_decay": 0},
        {"params": [plain.head.weight], "weight_decay": 0.5, **head},
        {"params": [plain.head.bias], "weight_decay": 0, **head},
    ]
    for one, optimizer in ((model, optimizer_of(model, section)), (plain, torch.optim.AdamW(groups))):
        for _ in range(3):
            optimizer.zero_grad()
            one(inputs).square().sum().backward()
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_hidden_matrix_in_parameter_group_still_uses_muon():
    groups = optimizer_of(network(), "{name: muon, lr: 0.1, groups: [{match: body, lr: 0.2}]}").param_groups
    assert [(group["selected"], group["lr"], group["muon"]) for group in groups] == [
        (["head.weight", "head.bias"], 0.1, False),
        (["body.weight"], 0.2, True),
        (["body.bias"], 0.2, False),
        ([], 0.1, True),  # for the head, in case a forward pass shows that it is hidden
    ]


def test_new_parameter_group_does_not_inherit_stored_options_on_resume():
    stored = loaded("optimizer.groups=[{match: head, lr: 1}]").config
    given = loaded("optimizer.groups=[{match: body, weight_decay: 0}, {match: head, lr: 1}]")
    assert with_stored_settings(given, stored).config == given.config


def with_own_groups(parameters, groups):
    return torch.optim.SGD(parameters, lr=groups[0]["lr"])


def test_groups_argument_is_forwarded_to_custom_optimizer():
    optimizer = optimizer_of(network(), f"{{name: '{__name__}:with_own_groups', groups: [{{match: x, lr: 3}}]}}")
    assert [group["lr"] for group in optimizer.param_groups] == [3]
