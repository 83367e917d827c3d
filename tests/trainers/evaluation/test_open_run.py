"""`gosgd.open_run` and `gosgd evaluate` use a final model without its training data."""

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from support.single_worker import train
from support.stored_runs import RUNS, SCRIPT_RUNS, STORED, copy_of, json_of
from torch.nn.functional import cross_entropy

import gosgd
from gosgd.launch.cli.main import main

MLP = "model={name: mlp, hidden: [8], dropout: 0.5}"
GPT = "model={name: gpt, layers: 1, heads: 1, width: 8}"
TABLE = "data={name: table, path: data/rows.csv, batch_size: 4}"
IMAGES = "data={name: image_folder, root: data/images, size: 6, batch_size: 4, augment: {crop: 4, flip: true}}"
TEXT = "data={name: text, path: data/text.txt, context: 8}"
TOKENS = "data={name: tokens, path: data/ids.npy, context: 8}"
CUSTOM = ["data={name: 'own_data:pair'}", "model={name: 'own_model:Net'}"]
OWN_DATA = """
import torch

def pair():
    print("reading")
    data = torch.utils.data.TensorDataset(torch.randn(40, 3), torch.arange(40) % 2)
    data.classes = ["no", "yes"]
    return data
"""
OWN_MODEL = """
import torch

class Net(torch.nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.unsaved = torch.randn(3)
        self.layer = torch.nn.LazyLinear(classes)

    def forward(self, x):
        return self.layer(x + self.unsaved)
"""


def write_images(root, classes, brightest=256):
    """Write five images of each class, and return their pixels [N, 3, 6, 6]."""
    pixels = np.random.default_rng(0).integers(brightest, size=(len(classes), 5, 6, 6, 3), dtype=np.uint8)
    for name, images in zip(classes, pixels, strict=True):
        Path(root, name).mkdir(parents=True)
        for number, image in enumerate(images):
            Image.fromarray(image).save(Path(root, name, f"{number}.png"))
    return torch.tensor(pixels).flatten(0, 1).permute(0, 3, 1, 2)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    write_images("data/images", ["ant", "bee", "cat"])
    rows = [f"{at * 7 % 11},{('red', 'green', 'blue')[at // 10]},{'abc'[at % 3]}\n" for at in range(30)]
    Path("data/rows.csv").write_text("size,colour,kind\n" + "".join(rows))
    Path("data/text.txt").write_text("one and two and three. " * 30)
    np.save("data/ids.npy", np.arange(1000) % 50)
    Path("own_data.py").write_text(OWN_DATA)
    Path("own_model.py").write_text(OWN_MODEL)
    yield
    forget_own_modules()


def forget_own_modules():
    for name in ("own_data", "own_model"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("held_out", ["test", "validation"])
@pytest.mark.parametrize(
    "overrides",
    [[MLP], [MLP, TABLE], [MLP, IMAGES], [GPT, TEXT], [GPT, TOKENS], CUSTOM],
    ids=["digits", "table", "images", "text", "tokens", "custom"],
)
def test_evaluate_matches_summary_and_model_loads_without_data(overrides, held_out, capsys):
    run = train("digits", *overrides, f"data.held_out={held_out}")
    capsys.readouterr()
    assert main(["evaluate", "run", "--json", "-"]) == 0
    output = capsys.readouterr()
    metrics = json.loads(output.out)
    assert metrics.items() <= run.summary.items()
    assert metrics["loss"] == run.metrics[-1]["test_loss"]
    assert "warning" not in output.err

    shutil.rmtree("data")
    generator = torch.get_rng_state()
    assert not any(module.training for module in run.load_model().modules())
    assert torch.equal(torch.get_rng_state(), generator)


def test_user_model_module_is_imported_lazily_and_data_module_never():
    train("digits", *CUSTOM)
    forget_own_modules()
    run = gosgd.open_run("run")
    assert (run.class_names, run.summary["steps"], run.worker_metrics[0][-1]["step"]) == (["no", "yes"], 3, 3)
    inputs = run.preprocess([1.0, 2.0, 3.0])
    assert "own_model" not in sys.modules
    assert run.load_model()(inputs).shape == (1, 2)
    assert "own_data" not in sys.modules


def test_new_images_use_training_normalization_and_classes():
    trained_on = write_images("photos", ["ant", "bee", "cat"]).double()
    run = train("digits", MLP, IMAGES, "data.root=photos", "data.test_root=data/images")
    shutil.rmtree("photos")
    dark = write_images("new", ["cat"], brightest=50)
    std, mean = torch.std_mean(trained_on, (0, 2, 3), correction=0, keepdim=True)
    expected = ((dark - mean) / std)[..., 1:5, 1:5].float()

    assert run.class_names == ["ant", "bee", "cat"]
    torch.testing.assert_close(run.preprocess(sorted(Path("new/cat").iterdir())), expected)
    torch.testing.assert_close(run.preprocess(dark.numpy()), expected)
    with Image.open("new/cat/0.png") as image:
        torch.testing.assert_close(run.preprocess(image), expected[:1])
    loss = cross_entropy(run.load_model()(expected), torch.full([5], 2))
    assert run.evaluate(["data.test_root=new"])["loss"] == pytest.approx(loss.item())
    with pytest.raises(ValueError, match="expected whole numbers from 0 to 255"):
        run.preprocess(dark / 255)
    with pytest.raises(ValueError, match=r"\[5, 6, 6, 3\], expected one or more samples of shape \[3, 6, 6\]"):
        run.preprocess(dark.permute(0, 2, 3, 1))


def test_normalization_statistics_are_reusable_in_another_run():
    fitted = train("digits", MLP, IMAGES).preprocessing
    shutil.rmtree("run")
    given = train("digits", MLP, IMAGES, f"data.normalize={json.dumps(fitted.normalize)}").preprocessing
    np.testing.assert_allclose([given.mean, given.std], [fitted.mean, fitted.std])
    with pytest.raises(ValueError, match="divide by 255"):
        train("digits", IMAGES, f"data.normalize={{mean: {fitted.mean}, std: {fitted.std}}}")


def test_new_table_rows_use_training_feature_encoding_and_classes():
    pandas = pytest.importorskip("pandas")
    run = train("digits", MLP, TABLE, "data.test_path=data/rows.csv")
    features = pandas.get_dummies(pandas.read_csv("data/rows.csv").drop(columns="kind")).to_numpy(float)
    shutil.rmtree("data")
    new = pandas.DataFrame({"kind": ["c", "c"], "colour": ["red", "green"], "size": [40, 50]}, index=[7, 3])
    new.to_csv("new.csv", index=False)
    new.drop(columns="kind").to_csv("unlabelled.csv", index=False)
    raw = np.array([[40, 0, 0, 1], [50, 0, 1, 0]])
    expected = torch.tensor((raw - features.mean(0)) / features.std(0)).float()

    for samples in ("new.csv", Path("unlabelled.csv"), new, new.to_dict("records"), new.to_dict("list"), raw):
        torch.testing.assert_close(run.preprocess(samples), expected)
    torch.testing.assert_close(run.preprocess({"size": 40, "colour": "red"}), expected[:1])
    loss = cross_entropy(run.load_model()(expected), torch.tensor([2, 2]))
    assert run.evaluate(["data.test_path=new.csv"])["loss"] == pytest.approx(loss.item())
    with pytest.raises(ValueError, match="expected one called 'colour'"):
        run.preprocess({"size": 40})


def test_new_text_is_evaluated_without_training_corpus():
    run = train("digits", GPT, TEXT, "data.held_out=validation")
    shutil.rmtree("data")
    Path("new.txt").write_text("four five")
    ids = run.preprocess("four five")
    loss = cross_entropy(run.load_model()(ids[:, :-1])[0], torch.tensor(list(b"our five")))
    assert run.evaluate(["data.test_path=new.txt"])["loss"] == pytest.approx(loss.item())


@pytest.mark.parametrize(
    ("override", "code", "says"),
    [
        ("model.width=2", 2, "expected a key that evaluation can override"),
        ("data.normalize=false", 2, "data.normalize cannot change"),
        ("data={name: digits}", 2, "expected a table as in training"),
        ("data.test_path=odd.csv", 2, "got the class 'aa', expected one of the model's classes"),
        ("data.test_path=none.csv", 2, "data.test_path: found no file"),
        ("--json=none/out.json", 2, "expected a file in a folder that exists"),
        ("data.held_out=validation", 2, "add evaluation_on_training_data to run.allow"),
        ("data.split_seed=1", 2, "was trained on some of these samples"),
        ("data.test_fraction=0.5", 2, "was trained on some of these samples"),
        ("data.validation_fraction=0.5", 0, ""),
        ("data.path=./data/rows.csv", 0, "set data.test_path instead"),
    ],
)
@pytest.mark.slow
def test_evaluate_rejects_or_warns_about_misleading_overrides(override, code, says, capsys):
    train("digits", MLP, TABLE)
    Path("odd.csv").write_text("size,colour,kind\n1,red,aa\n")
    assert main(["evaluate", "run", override]) == code
    assert says in capsys.readouterr().err


def test_evaluate_warns_if_the_data_has_changed(capsys):
    train("digits", MLP, TABLE)
    rows = Path("data/rows.csv")
    rows.write_text(rows.read_text() + "900,red,a\n" * 30)
    assert main(["evaluate", "run"]) == 0
    assert "the loss differs from that of the summary" in capsys.readouterr().err


@pytest.mark.parametrize("name", [name for name in RUNS if name.endswith(("/gosgd", "/gpt"))])
@pytest.mark.slow
def test_evaluating_legacy_run_reproduces_stored_loss(name):
    run = gosgd.open_run(copy_of(name))
    assert run.evaluate()["loss"] == pytest.approx(json_of(STORED / name / "final/summary.json")["loss"], rel=1e-4)


def test_run_of_custom_training_script_has_summary_but_load_model_raises():
    run = gosgd.open_run(STORED / SCRIPT_RUNS[0])
    assert run.summary["steps"] > 0
    with pytest.raises(ValueError, match="a run of a script"):
        run.load_model()
