"""Training images get their classes from a CSV file."""

from pathlib import Path

import pytest
from PIL import Image

from gosgd.trainers.data import build
from gosgd.trainers.data.images.image_folder import ImageFolderConfig

LABELS = {3: "cat", 0: "sea lion", 4: "cat", 1: "cat", 5: "sea lion", 2: "sea lion"}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_images("images")


def write_images(folder):
    Path(folder).mkdir()
    for number in LABELS:
        Image.new("L", (2, 2), number).save(f"{folder}/{number}.png")


def read(header="filename,label\n", row="{image}.png,{label}\n", extra="", **options):
    rows = [row.format(at=at, image=image, label=label) for at, (image, label) in enumerate(LABELS.items())]
    Path("labels.csv").write_text(header + "".join(rows) + extra)
    return build(ImageFolderConfig(root=".", size=2, normalize=False, **options))


def labels_of(data):
    batches = [*data.train_eval_batches(), *data.test_batches()]
    return {round(255 * x.max().item()): data.class_names[y] for batch in batches for x, y in zip(*batch, strict=True)}


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("filename,label\n", "{image}.png,{label}\n"),
        ("", "{image}.png {label}\n"),
        ("My pets\n\nbreed;path\r\n", '"{label}";images\\{image}.png\r\n'),
        (",id,breed\n", "{at},{image},{label}\n"),
        ("id,file_name,width,label\n", "{at},./images/{image}.png,2,{label}\n"),
    ],
)
def test_image_labels_are_read_from_csv_rows(header, row):
    data = read(header, row)
    assert labels_of(data) == LABELS
    assert "labels from labels.csv" in data.summary and not data.warnings


def test_a_label_file_that_is_not_utf8_needs_its_encoding():
    labels = {image: f"größer {label}" for image, label in LABELS.items()}
    Path("labels.csv").write_text("".join(f"{image}.png,{label}\n" for image, label in labels.items()), "cp1252")
    with pytest.raises(ValueError, match=r"line 1: got the byte 0xf6, .* set data\.encoding"):
        build(ImageFolderConfig(root="."))
    assert labels_of(build(ImageFolderConfig(root=".", size=2, normalize=False, encoding="cp1252"))) == labels


def test_unlabeled_test_images_may_share_file_names_with_training_images():
    Path("images").rename("train")
    write_images("test")
    assert labels_of(read(labels="labels.csv")) == LABELS


def test_train_and_test_label_files_split_one_image_folder():
    Image.new("L", (2, 2), 9).save("images/9.png")
    assert "skipped 1 image without a label" in read().warnings[0]
    Path("test.csv").write_text("9.png,cat\n")
    data = read(test_labels="test.csv")
    assert (labels_of(data), data.train_size(), data.warnings) == (LABELS | {9: "cat"}, 6, [])
    with pytest.raises(ValueError, match="got 1 held-out image"):
        read(extra="9.png,cat\n", test_labels="test.csv")


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"extra": "7.png,cat\n"}, "csv:8: got '7.png', expected the name of an image"),
        ({"extra": "1.png,\n"}, "csv:8: .* expected an image and one class"),
        ({"extra": "1.png,cat,dog\n"}, "csv:8: .* expected an image and one class"),
        ({"extra": "1.png,dog\n"}, "csv:8: got a second class"),
        ({"header": "file,age,breed\n", "row": "{image}.png,{at},{label}\n"}, "rename the class column"),
    ],
)
def test_invalid_or_ambiguous_label_is_rejected(options, says):
    with pytest.raises(ValueError, match=says):
        read(**options)


def test_file_name_matching_multiple_images_is_rejected():
    write_images("more")
    with pytest.raises(ValueError, match="matches 2 images"):
        read(labels="labels.csv")
