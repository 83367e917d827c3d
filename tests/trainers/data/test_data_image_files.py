"""Real-world image folders: EXIF orientation, bit depth, transparency, split layouts and corrupt files."""

import numpy as np
import pytest
from PIL import Image
from support.batches import same, sizes, whole
from test_data_build import built
from test_data_folder import folder

from gosgd.trainers.data.images import image_dataset, image_folder
from gosgd.utils.errors import UserError

GRADIENT = np.arange(256, dtype=np.uint8).reshape(16, 16)
PETS = {"cat": 5, "dog": 5}


def read(root, **options):
    return built(name="image_folder", root=str(root), size=16, batch_size=1, normalize=False, **options)


def data_set_of(root, image, name="image.png", saving=None, **options):
    for place in ("a/1", "a/2", "b/1", "b/2"):
        (root / place).mkdir(parents=True, exist_ok=True)
        image.save(root / place / f"{place[0]}{name}", **(saving or {}))
    return read(root, grayscale=True, **options)


def pixels(data):
    return (next(data.test_batches())[0][0, 0] * 255).round().numpy()


@pytest.mark.parametrize("name", ["image.jpg", "image.png", "image.tif", "image.webp"])
def test_exif_orientation_is_applied(tmp_path, name):
    white_on_top = np.zeros((16, 16), np.uint8)
    white_on_top[:8] = 255
    exif = Image.Exif()
    exif[0x0112] = 6
    found = pixels(data_set_of(tmp_path, Image.fromarray(white_on_top), name, {"exif": exif}))
    assert found[:, 9:].min() > 240 and found[:, :7].max() < 15


@pytest.mark.parametrize(
    ("values", "name", "options"),
    [
        (GRADIENT.astype(np.uint16) * 257, "image.png", {}),
        (GRADIENT.astype(np.uint16) * 257, "image.pgm", {}),
        ((GRADIENT.astype(np.uint16) * 257).astype(">u2"), "image.tif", {}),
        (GRADIENT.astype(np.uint16), "image.png", {}),
        (GRADIENT.astype(np.uint16) * 16, "image.png", {"white": 4080}),
        (GRADIENT.astype(np.float32) / 255, "image.tif", {}),
    ],
)
def test_high_bit_depth_image_is_rescaled_without_clipping(tmp_path, values, name, options):
    data = data_set_of(tmp_path, Image.fromarray(values), name, **options)
    assert np.array_equal(pixels(data), GRADIENT)
    assert "in images of more than 8 bits" in data.summary
    assert not any("data.white" in warning for warning in data.warnings)


def test_all_16_bit_images_are_scaled_by_same_maximum_pixel_value(tmp_path):
    for name, value in (("a", 255), ("b", 65535)):
        (tmp_path / name).mkdir()
        for number in range(3):
            Image.fromarray(np.full((16, 16), value, np.uint16)).save(tmp_path / name / f"{number}.png")
    x, y = whole(read(tmp_path).train_eval_batches())
    assert x[:, 0, 0, 0].tolist() == y.tolist()


def test_nonstandard_pixel_range_asks_user_to_configure_maximum_pixel_value(tmp_path):
    twelve_bits = Image.fromarray(GRADIENT.astype(np.uint16) * 16)
    assert (
        "4080 of 65535, so the images are nearly black; set data.white"
        in data_set_of(tmp_path, twelve_bits).warnings[-1]
    )
    with pytest.raises(UserError, match=r"got pixels from 0 to 4080, expected 0 to 1023; set data\.white"):
        read(tmp_path, white=1023)


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
@pytest.mark.parametrize(("drawn", "background", "behind"), [(0, None, 255), (255, None, 0), (128, "black", 0)])
def test_transparent_image_is_composited_onto_background(tmp_path, mode, drawn, background, behind):
    image = Image.new("RGBA", (16, 16), (drawn, drawn, drawn, 0))
    image.paste((drawn, drawn, drawn, 255), (4, 4, 12, 12))
    expected = np.full((16, 16), behind)
    expected[4:12, 4:12] = drawn
    assert np.array_equal(pixels(data_set_of(tmp_path, image.convert(mode), background=background)), expected)


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("Train", "Test"),
        ("training", "validation"),
        ("train", "valid"),
        ("TRAIN", "dev"),
        ("seg_train", "seg_test"),
        ("trainingSet", "testSet"),
    ],
)
def test_standard_split_folder_names_are_not_treated_as_classes(tmp_path, train, test):
    folder(tmp_path / train, PETS)
    folder(tmp_path / test, {"Dog": 3})
    data = read(tmp_path)
    assert data.summary == f"{tmp_path / train}: 10 images, 2 classes (cat, dog); held out: 3 in {tmp_path / test}"
    assert whole(data.test_batches())[1].tolist() == [1, 1, 1]


def test_test_images_without_classes_are_skipped(tmp_path):
    folder(tmp_path / "train", PETS)
    assert sizes(read(tmp_path)) == (8, 2)
    folder(tmp_path / "valid", {"cat": 3})
    folder(tmp_path, {"test": 4})
    data = read(tmp_path)
    assert sizes(data) == (10, 3) and "skipped: test/" in data.summary


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("seg_train/seg_train", "seg_test/seg_test"),
        ("train/images", "val"),
        ("archive/pets/train", "archive/pets/test/test"),
    ],
)
def test_single_wrapper_directory_inside_split_is_traversed(tmp_path, train, test):
    folder(tmp_path / train, PETS)
    folder(tmp_path / test, {"cat": 1, "dog": 2})
    data = read(tmp_path)
    assert data.summary == f"{tmp_path / train}: 10 images, 2 classes (cat, dog); held out: 3 in {tmp_path / test}"
    assert whole(data.test_batches())[1].tolist() == [0, 1, 1]


def test_single_class_test_folder_is_not_treated_as_wrapper_directory(tmp_path):
    folder(tmp_path / "train", PETS)
    folder(tmp_path / "test" / "dog", {"cat": 1, "poodle": 2})
    assert whole(read(tmp_path).test_batches())[1].tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("train", "test"),
        ("train", "test/test"),
        ("train/train", "test/unknown"),
        ("train", "test1"),
        ("train_images", "test_images"),
        ("seg_train/seg_train", "seg_pred/seg_pred"),
    ],
)
def test_unlabeled_test_folder_is_skipped(tmp_path, train, test):
    folder(tmp_path / train, PETS)
    folder(tmp_path, {test: 4})
    data = read(tmp_path)
    assert (data.class_names, sizes(data)) == (["cat", "dog"], (8, 2))
    assert data.summary.endswith(f"held out: 2 of them; skipped: {test.partition('/')[0]}/ (no classes)")


def cut_jpeg(path):
    Image.fromarray(GRADIENT).resize((64, 64)).save(path, "JPEG")
    path.write_bytes(path.read_bytes()[:-100])


DAMAGES = {
    "the file is empty": lambda path: path.touch(),
    "truncated": cut_jpeg,
    "cannot identify": lambda path: path.write_text("<html>404</html>"),
    "the file is a PostScript program": lambda path: path.write_text(
        "%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 6 6\n"
    ),
    "No such file": lambda path: path.symlink_to("gone.jpg"),
}


@pytest.mark.parametrize("in_memory", [True, False])
@pytest.mark.parametrize("cause", DAMAGES)
@pytest.mark.slow
def test_a_corrupt_image_is_skipped_with_a_warning(tmp_path, cause, in_memory):
    folder(tmp_path, PETS)
    clean = read(tmp_path)
    DAMAGES[cause](tmp_path / "cat" / "2a.jpg")
    data = read(tmp_path, in_memory=in_memory)
    assert same(
        [*data.train_eval_batches(), *data.test_batches()], [*clean.train_eval_batches(), *clean.test_batches()]
    )
    assert data.summary == f"{clean.summary}; skipped: 1 damaged image"
    (warning,) = data.warnings
    assert "cat/2a.jpg: cannot be read as an image" in warning
    assert cause in warning


def test_corrupt_images_are_replaced_during_training_up_to_a_limit(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(image_folder, "_IMAGES_INSPECTED", 1)
    monkeypatch.setattr(image_dataset, "_MAX_CORRUPT_IMAGES", 1)
    folder(tmp_path / "train", PETS)
    folder(tmp_path / "test", PETS)
    cut_jpeg(tmp_path / "train/cat/1.png")
    (tmp_path / "train/dog/1.png").write_bytes(b"")
    data = read(tmp_path, in_memory=False, loader_workers=0)
    for _ in range(2):
        x, _ = whole(data.train_eval_batches())
        assert (255 * x[:, 0, 0, 0]).round().tolist() == [0, 128, 2, 3, 4, 10, 12, 13, 14]
    assert caplog.text.count("using a grey image") == 1
    (tmp_path / "train/cat/2.png").unlink()
    with pytest.raises(UserError, match=r"cat/2\.png: cannot be read .* check data\.root"):
        whole(data.train_eval_batches())


def test_class_folders_named_like_splits_are_accepted(tmp_path):
    folder(tmp_path, {"Bus": 2, "Train": 2, "freight_train": 2, "test_tube": 2})
    data = read(tmp_path)
    assert (data.classes, data.warnings) == (4, [])


def test_unrecognized_split_folders_warn_and_suggest_test_root(tmp_path):
    folder(tmp_path / "lernen", PETS)
    folder(tmp_path / "pruefen", {"cat": 1, "dog": 2})
    assert "data.test_root" in read(tmp_path).warnings[0]
    assert sizes(read(tmp_path / "lernen", test_root=str(tmp_path / "pruefen"))) == (10, 3)


def test_os_metadata_and_unsupported_files_are_skipped_and_counted(tmp_path):
    folder(tmp_path, PETS)
    folder(tmp_path / "cat", {".ipynb_checkpoints": 1, "@eaDir": 1})
    folder(tmp_path / "__MACOSX", PETS)
    for name in ("cat/._0.png", "dog/Thumbs.db", "dog/notes.txt", "dog/photo.HEIC", "cover.png"):
        (tmp_path / name).write_bytes(b"\0\5\26\7")
    data = read(tmp_path)
    assert sum(sizes(data)) == 10
    assert data.summary.endswith(
        "skipped: 1 image outside the folders of the classes, 2 files of another type (.heic, .txt), 5 hidden or system"
        " files"
    )
    assert "photo.HEIC; convert them" in data.warnings[0]


def test_jfif_files_and_linked_folders_are_read_once(tmp_path):
    root = tmp_path / "images"
    folder(root, PETS)
    folder(tmp_path, {"more": 2})
    Image.new("RGB", (6, 6)).save(root / "cat" / "a.jfif", "JPEG")
    (root / "dog" / "linked").symlink_to(tmp_path / "more")
    (tmp_path / "more" / "circle").symlink_to(root)
    assert sum(sizes(read(root))) == 13


def test_classes_that_differ_only_in_case_get_a_warning(tmp_path):
    folder(tmp_path, PETS | {"Cat": 2})
    assert "'Cat' and 'cat' differ only in case" in read(tmp_path).warnings[0]
