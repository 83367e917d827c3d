"""Data sets from folders of images."""

import sys

import pytest
import torch
from PIL import Image
from support.batches import sizes
from test_data_build import built, same, take, whole

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.trainers import run_data
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.images import image_folder


def folder(root, counts, size=(6, 6), start=0):
    """Create one folder per class, with images of a single grey value each."""
    for at, (name, count) in enumerate(counts.items()):
        (root / name).mkdir(parents=True, exist_ok=True)
        for number in range(count):
            Image.new("RGB", size, (start + 10 * at + number,) * 3).save(root / name / f"{number}.png")


@pytest.mark.parametrize("in_memory", [True, False])
def test_the_train_and_test_folders_of_images_share_their_classes(tmp_path, in_memory):
    folder(tmp_path / "train", {"cat": 3, "dog": 2}, size=(12, 6))
    folder(tmp_path / "test", {"dog": 2}, start=100)
    data = built(name="image_folder", root=str(tmp_path), size=4, batch_size=2, normalize=False, in_memory=in_memory)
    assert (data.shape, data.classes, *sizes(data)) == ((3, 4, 4), 2, 5, 2)
    x, y = whole(data.train_eval_batches())
    assert y.tolist() == [0, 0, 0, 1, 1]
    assert torch.allclose(x[:, 0, 0, 0] * 255, torch.tensor([0.0, 1, 2, 10, 11]))
    assert whole(data.test_batches())[1].tolist() == [1, 1]
    assert next(data.batches(rank=0, world_size=1, seed=0))[0].shape == (2, 3, 4, 4)


def test_lazy_image_loading_matches_in_memory_loading(tmp_path):
    folder(tmp_path, {"a": 9, "b": 7, "c": 8}, size=(9, 9))
    options = {"name": "image_folder", "root": str(tmp_path), "size": 8, "batch_size": 4, "test_fraction": 0.25}
    options["augment"] = {"crop": 6, "padding": 1, "flip": True}
    held, read = built(**options), built(**options, in_memory=False)
    assert same(held.test_batches(), read.test_batches()) and sizes(held)[1] == 6
    where = {"rank": 0, "world_size": 2, "seed": 4}
    assert same(take(held.batches(**where), 10), take(read.batches(**where), 10))


def test_grey_images_have_one_channel(tmp_path):
    folder(tmp_path, {"a": 4, "b": 4})
    assert built(name="image_folder", root=str(tmp_path), size=5, batch_size=1, grayscale=True).shape == (1, 5, 5)


def spoil_class(root):
    folder(root, {"a": 4, "b": 2})
    for path in root.glob("b/*"):
        path.write_bytes(path.read_bytes()[:40])


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda root: root.rmdir(), "found no folder .*images, expected one with train/ and test/"),
        (lambda root: None, "images has no subfolders, expected one for each class"),
        (lambda root: folder(root, {"a": 3}), "has only the class 'a', expected at least two"),
        (lambda root: folder(root, {"a": 3, "b": 0}), r"images/b has no images \(\.bmp"),
        (lambda root: folder(root, {"train": 3, "b": 1}), "has train/ but no test/ or val/; set data.root"),
        (lambda root: folder(root, {"Train": 3, "Test": 1}), "Train has no subfolders, expected one for each class"),
        (lambda root: folder(root, {"Train": 3, "training": 3, "val": 1}), "expected one folder for training"),
        (
            lambda root: (folder(root / "train", {"cat": 3, "dog": 1}), folder(root / "val", {"dogs": 3})),
            r"val/dogs: class 'dogs' is not among the training classes; did you mean 'dog'\?",
        ),
        (spoil_class, r"class 'b' has no image that can be read; .*images/b/0\.png: cannot be read as an image"),
    ],
)
def test_invalid_image_folder_is_rejected_with_reason(tmp_path, make, says):
    root = tmp_path / "images"
    root.mkdir()
    make(root)
    with pytest.raises(ValueError, match=says):
        built(name="image_folder", root=str(root))


def test_missing_pillow_reports_install_command(tmp_path, monkeypatch):
    folder(tmp_path, {"a": 2, "b": 2})
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises(ValueError, match=r"'image_folder' needs Pillow: pip install .*\[data\]"):
        built(name="image_folder", root=str(tmp_path))


@pytest.mark.parametrize(("limit", "value"), [("_MAX_IMAGES_IN_MEMORY", 10), ("_MAX_BYTES_IN_MEMORY", 10 * 3 * 16)])
def test_large_image_folder_is_loaded_lazily_by_dataloader_workers(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(image_folder, limit, value)
    options = {"name": "image_folder", "root": str(tmp_path), "size": 4}
    folder(tmp_path, {"a": 5, "b": 5})
    assert built(**options).loader_workers == 0
    folder(tmp_path, {"a": 6})
    large = built(**options)
    assert large.loader_workers > 0
    assert "the files are read for each batch" in large.summary
    assert built(**options, in_memory=True).loader_workers == built(**options, loader_workers=0).loader_workers == 0


def with_labels(root, text):
    """Create and load a dataset in Tiny ImageNet's layout, with `text` as the validation label file."""
    folder(root / "train", {"n01/images": 3, "n02/images": 3})
    folder(root, {"val/images": 2, "test/images": 3})
    (root / "val/labels.txt").write_text(text)
    return built(name="image_folder", root=str(root), size=4, normalize=False, test_labels="val/labels.txt")


@pytest.mark.parametrize(
    "text",
    [
        "1.png\tn01\t0\t32\t44\t62\n0.png\tn02\t1\t2\t3\t4\n",
        "ImageId,PredictionString\n1,n01 85 1 499 272 n01 1 2 3 4 \n0,n02 1 2 3 4 \n",
        "\ufeff1.png n01\r\n\r\n0.png n02",
    ],
    ids=["tiny_imagenet", "imagenet", "spaces"],
)
def test_held_out_images_get_their_classes_from_a_file(tmp_path, text):
    x, y = whole(with_labels(tmp_path, text).test_batches())
    assert dict(zip((255 * x[:, 0, 0, 0]).round().tolist(), y.tolist(), strict=True)) == {1: 0, 0: 1}
    assert "data.test_labels" in built(name="image_folder", root=str(tmp_path)).warnings[0]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("0.png n01\n", r"has no class for 1 of the images, such as .*1\.png"),
        ("0.png n01\n1.png 1\n", "labels.txt:2: got the class '1'"),
        ("7.png n01\n", "labels.txt:1: got '7.png', expected the name of an image"),
        ("0.png n01\n0.png n02\n", "got a second class for 0.png"),
    ],
)
def test_a_file_of_labels_must_give_each_image_one_class(tmp_path, text, says):
    with pytest.raises(ValueError, match=says):
        with_labels(tmp_path, text)


def test_preview_command_reports_corrupt_image_missed_by_startup_check(tmp_path, capsys):
    folder(tmp_path, {"a": 101, "b": 101})
    (tmp_path / "a/1.png").write_text("damaged")
    assert not built(name="image_folder", root=str(tmp_path), in_memory=False, normalize=False).warnings
    assert main(["preview", "digits", f"data={{name: image_folder, root: {tmp_path}}}"]) == 0
    assert "a/1.png: cannot be read as an image" in capsys.readouterr().err


@pytest.mark.parametrize(("cpus", "processes", "expected"), [(96, 8, 11), (2, 4, 1), (128, 1, 16)])
def test_dataloader_worker_count_scales_with_cpus_per_process(tmp_path, monkeypatch, cpus, processes, expected):
    folder(tmp_path, {"a": 3, "b": 3})
    monkeypatch.setattr(run_data, "usable_processors", lambda: cpus)
    run = load("digits", [f"data={{name: image_folder, root: {tmp_path}, in_memory: false}}"], RunConfig).config
    assert run_data.load_run_data(run, processes=processes).loader_workers == expected
