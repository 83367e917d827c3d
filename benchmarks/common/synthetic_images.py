"""A few synthetic images in the folders of ImageNet and Tiny ImageNet, and a small model, to test recipes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from PIL import Image

from benchmarks.common.synthetic_files import images
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.hub.image_processor import ImageInputSpec, save_image_processor

_CLASSES = 6
_TRAIN = 48
_HELD_OUT = 12


def write_for(job: dict[str, Any], folder: Path) -> None:
    """Write what the job of a recipe needs, if anything."""
    if job.get("data", {}).get("name") == "image_folder":
        write_imagenet(folder / "imagenet")
        write_tiny_imagenet(folder / "tiny-imagenet-200")
    if job.get("model", {}).get("name") == "pretrained":
        write_small_resnet(folder / "small-resnet")


def write_imagenet(root: Path) -> None:
    """Write train/CLASS/, and val/ with its classes in LOC_val_solution.csv."""
    for number, name, image in _images(_TRAIN):
        _save(image.resize((500, 375)), root / "train" / name / f"{name}_{number}.JPEG")
    lines = ["ImageId,PredictionString\n"]
    for number, name, image in _images(_HELD_OUT):
        _save(image.resize((333, 500)), root / "val" / f"ILSVRC2012_val_{number:08d}.JPEG")
        lines.append(f"ILSVRC2012_val_{number:08d},{name} 0 0 332 499 \n")
    (root / "LOC_val_solution.csv").write_text("".join(lines))


def write_tiny_imagenet(root: Path) -> None:
    """Write train/CLASS/images/, val/images/ with val_annotations.txt, and test/images/ without classes."""
    for number, name, image in _images(_TRAIN):
        _save(image, root / "train" / name / "images" / f"{name}_{number}.JPEG")
        (root / "train" / name / f"{name}_boxes.txt").touch()
    lines = []
    for number, name, image in _images(_HELD_OUT):
        for split in ("val", "test"):
            _save(image, root / split / "images" / f"{split}_{number}.JPEG")
        lines.append(f"val_{number}.JPEG\t{name}\t0\t0\t63\t63\n")
    (root / "val" / "val_annotations.txt").write_text("".join(lines))


def write_small_resnet(folder: Path) -> None:
    """Write a ResNet of transformers with random weights, and an image processor."""
    transformers = hub.require("transformers", "model 'pretrained'")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[8] * 4, depths=[1] * 4, num_labels=_CLASSES)
    transformers.ResNetForImageClassification(config).save_pretrained(folder)
    save_image_processor(ImageInputSpec([0.5] * 3, [0.25] * 3, 224), 256, folder)


def _images(count: int) -> Iterator[tuple[int, str, Image.Image]]:
    """Yield number, class and image. Some are grey, as in ImageNet."""
    for number, (pixels, label) in enumerate(zip(*images(count, _CLASSES, 64, 3, count), strict=True), 1):
        yield number, f"n{label:08d}", Image.fromarray(pixels.transpose(1, 2, 0)).convert("RGB" if number % 7 else "L")


def _save(image: Image.Image, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)
