"""Fine-tuning image models from transformers, also with WELDON pooling and with LoRA."""

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from support.single_worker import train

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.trainers import models
from gosgd.trainers.config import RunConfig
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.optim import optimizers

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow
SMALL = ["data.size=20", "data.augment.crop=16", "data.batch_size=2", "data.loader_workers=0", "model.path=resnet"]
MEAN, STD = [0.1, 0.2, 0.3], [0.6, 0.5, 0.4]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    configs = {
        "resnet": transformers.ResNetConfig(embedding_size=4, hidden_sizes=[8, 8], depths=[1, 1], num_labels=7),
        "vit": transformers.ViTConfig(
            hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8, image_size=16, patch_size=8
        ),
    }
    processor = {"image_processor_type": "ViTImageProcessor", "size": 16, "image_mean": MEAN, "image_std": STD}
    for name, config in configs.items():
        transformers.AutoModelForImageClassification.from_config(config).save_pretrained(name)
        Path(name, "preprocessor_config.json").write_text(json.dumps(processor))
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(15, 30, 30, 3), dtype=np.uint8)):
        folder = Path("images", "abc"[number % 3])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")


def from_pretrained(folder):
    return transformers.AutoModelForImageClassification.from_pretrained(folder, use_kernels=False)


@pytest.mark.parametrize("name", ["resnet", "vit"])
@pytest.mark.in_ci("vit")
def test_transformers_reads_the_final_model_with_its_classes_and_its_preprocessing(name):
    run = train("finetune_images", *SMALL, f"model.path={name}")
    shutil.rmtree(name)
    np.testing.assert_allclose([run.preprocessing.mean, run.preprocessing.std], 255 * np.array([MEAN, STD]))
    assert run.evaluate()["loss"] == pytest.approx(run.summary["loss"])
    theirs = from_pretrained("run/final")
    with Image.open("images/a/0.png") as image:
        pixels = transformers.AutoImageProcessor.from_pretrained("run/final")(image, return_tensors="pt").pixel_values
        torch.testing.assert_close(run.preprocess(image), pixels)
    torch.testing.assert_close(run.load_model()(pixels).logits, theirs(pixels).logits)
    assert theirs.config.id2label == {0: "a", 1: "b", 2: "c"}


@pytest.mark.parametrize(
    "overrides",
    [["model.path=vit", "model.lora=2"], ["model.classifier=weldon", "regularizers=[{name: shade}, {name: reve}]"]],
    ids=["lora", "weldon"],
)
def test_reloaded_final_model_reproduces_summary_loss(overrides):
    run = train("finetune_images", *SMALL, *overrides)
    assert run.evaluate()["loss"] == pytest.approx(run.summary["loss"])
    assert run.metrics[0]["test_loss"] != pytest.approx(run.summary["loss"])


@pytest.mark.parametrize(("path", "lora", "expected"), [("resnet", None, 3e-4), ("vit", None, 2e-5), ("vit", 2, 3e-4)])
def test_the_recipe_has_a_learning_rate_for_each_architecture(path, lora, expected):
    model = models.build(PretrainedConfig(path=path, lora=lora), (3, 16, 16), 3)
    for overrides in ([], ["optimizer.name=sgd"], ["optimizer.name=torch.optim:RMSprop"]):
        config = load("finetune_images", overrides, RunConfig).config.optimizer
        assert optimizers.build(config, model.parameters(), model).param_groups[0]["lr"] == expected


def test_weldon_pools_scores_of_pretrained_classifier():
    published, x = from_pretrained("resnet"), torch.randn(2, 3, 32, 32)
    scores = published.classifier[1](published.resnet(x).last_hidden_state.flatten(2).mT)
    weldon = models.build(PretrainedConfig(path="resnet", classifier="weldon"), (3, 32, 32), 7).eval()
    torch.testing.assert_close(weldon(x).logits, (scores.max(1).values + scores.min(1).values) / 2)


def test_only_classifier_weights_may_be_missing_from_checkpoint():
    model = models.build(PretrainedConfig(path="resnet"), (3, 32, 32), 3)
    torch.testing.assert_close(model.resnet.state_dict(), from_pretrained("resnet").resnet.state_dict())
    weights = load_file("resnet/model.safetensors")
    del weights["resnet.embedder.embedder.convolution.weight"]
    save_file(weights, "resnet/model.safetensors", {"format": "pt"})
    with pytest.raises(ValueError, match="lacks 1 of the weights"):
        models.build(PretrainedConfig(path="resnet"), (3, 32, 32), 3)


@pytest.mark.parametrize(
    ("overrides", "code", "says"),
    [
        (["model.lora=2"], 2, "an adapter cannot store its batch normalization statistics"),
        (["model.path=vit", "model.classifier=weldon"], 2, "ends with average pooling"),
        (["model.path=vit", "data.augment.crop=20"], 2, "does not accept samples [3, 20, 20]"),
        (["model.path=./none"], 2, "found no folder ./none"),
        (["data.grayscale=true"], 2, "expected 3 channels for resnet"),
        (["data.normalize={mean: [0.5]}"], 2, "expected one value of each"),
        (["data.normalize={mean: [128], std: [0.5]}"], 2, "data.normalize.mean"),
        (["data.augment.crop=6"], 0, "was trained on images of 16 pixels, and gets 6"),
    ],
)
def test_incompatible_model_is_reported_before_training(overrides, code, says, capsys):
    assert main(["train", "finetune_images", *SMALL, *overrides, "run.device=cpu", "--dry-run"]) == code
    assert says in capsys.readouterr().err


def save_timm_model(architecture, **arguments):
    timm = pytest.importorskip("timm")
    published = timm.create_model(architecture, **arguments)
    for buffer in published.buffers():
        buffer.add_(1)  # non-default values reveal lost batch norm statistics
    config = {"architecture": architecture, "num_classes": 1000, "pretrained_cfg": published.pretrained_cfg}
    Path("published").mkdir()
    Path("published/config.json").write_text(json.dumps(config | {"model_args": arguments}))
    save_file(published.state_dict(), "published/model.safetensors")
    return published


@pytest.mark.parametrize(
    ("architecture", "arguments", "lora"),
    [("test_resnet", {}, "null"), ("test_convnext", {}, "null"), ("test_vit", {"img_size": 32}, "2")],
)
@pytest.mark.in_ci("test_resnet-arguments0-null", "test_vit-arguments2-2")
def test_a_timm_model_keeps_its_backbone_and_gets_a_new_classifier(architecture, arguments, lora):
    published, x = save_timm_model(architecture, **arguments).eval(), torch.randn(2, 3, 32, 32)
    model = models.build(PretrainedConfig(path="published"), (3, 32, 32), 3).eval()
    torch.testing.assert_close(model.timm_model.forward_features(x), published.forward_features(x))
    overrides = ["data.size=32", "data.augment.crop=32", "model.path=published", f"model.lora={lora}"]
    run = train("finetune_images", *SMALL, *overrides)
    assert run.load_model()(x).logits.shape == (2, 3)
    assert run.evaluate()["loss"] == pytest.approx(run.summary["loss"])
    assert run.metrics[0]["test_loss"] != pytest.approx(run.summary["loss"])
    if lora == "null":
        theirs = from_pretrained("run/final")
        torch.testing.assert_close(theirs(x).logits, run.load_model()(x).logits)
        assert theirs.config.id2label == {0: "a", 1: "b", 2: "c"}


@pytest.mark.parametrize("overrides", [[], ["data.normalize=true"]])
def test_missing_timm_package_is_reported(overrides, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "timm", None)
    Path("resnet/config.json").write_text(json.dumps({"architecture": "resnet18", "pretrained_cfg": {}}))
    assert main(["train", "finetune_images", *SMALL, *overrides, "--dry-run"]) == 2
    assert "timm is not installed" in capsys.readouterr().err
