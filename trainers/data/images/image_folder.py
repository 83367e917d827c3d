"""Image classification datasets, labelled by folder (root/train/CLASS/ or root/CLASS/) or by a CSV file."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Literal, Self

import torch
from pydantic import model_validator

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA, ImageConfig
from gosgd.trainers.data.files.folder_listing import is_hidden, skipped_files
from gosgd.trainers.data.files.text_file import Encoding
from gosgd.trainers.data.images.image_dataset import PILLOW_NEEDED_BY, ImageFiles
from gosgd.trainers.data.images.image_files import Background, infer_white_level, max_high_bit_depth_pixel
from gosgd.trainers.data.images.image_listing import ImageSplit, list_by_folders
from gosgd.trainers.data.images.image_splits import (
    find_held_out_folders,
    find_splits,
    find_validation,
    has_several_classes,
    labelled_splits,
    look_like_splits,
    normalize_name,
    skip_wrapper_folders,
    subfolders,
)
from gosgd.trainers.data.images.label_file import list_by_labels
from gosgd.trainers.data.preprocessing import ImageFormat
from gosgd.trainers.data.sampling.loader_process import default_loader_workers
from gosgd.trainers.data.sampling.samples import DatasetSource, RawData, SampleSource, TensorSource
from gosgd.trainers.data.sampling.stratified_split import stratified_split
from gosgd.trainers.data.summary_line import name_list, pluralize, summary_line
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import usable_processors

_IMAGES_INSPECTED = 200  # number of images that are sampled at startup to check for corrupt files and bit depth
# Datasets within these limits are decoded into RAM at startup, which also drops corrupt images. The limits ignore
# free RAM, so that all hosts make the same choice and end up with the same samples.
_MAX_IMAGES_IN_MEMORY = 100_000
_MAX_BYTES_IN_MEMORY = 256 * 2**20
_PIXELS_PER_EVAL_BATCH = 1000 * 64 * 64
_UNSUPPORTED_IMAGE_SUFFIXES = (".cr2", ".dcm", ".dng", ".exr", ".heic", ".heif", ".jxl", ".nef", ".psd", ".svg", ".tga")


class ImageFolderConfig(ImageConfig):
    """Options of a folder of images."""

    name: Literal["image_folder"] = "image_folder"
    root: str = Field(
        min_length=1, description="folder with train/ and test/ (or val/), or with one folder for each class"
    )
    test_root: str | None = Field(
        default=None,
        min_length=1,
        description="folder with the held-out images of each class; null: test/ or val/ in root, else test_fraction",
    )
    labels: str | None = Field(
        default=None,
        min_length=1,
        description="CSV file in root with the name and the class of each training image; null: the folders are the"
        " classes, or the only CSV file in root has them if there are no such folders",
    )
    test_labels: str | None = Field(
        default=None,
        min_length=1,
        description="file in root with the name and the class of each image in test_root or val/, if these are not in"
        " folders of their classes",
    )
    encoding: Encoding | None = Field(
        default=None, description="encoding of the label files, such as cp1252 or utf-16; null: UTF-8"
    )
    size: int = Field(
        default=32,
        ge=1,
        le=16_384,
        description="image size: the shorter side is resized to this, followed by a square centre crop",
    )
    grayscale: bool = Field(default=False, description="convert images to grayscale")
    white: float | None = Field(
        default=None,
        gt=0,
        description="value of white in grey images of more than 8 bits, such as 4095; null: 1, 255 or 65535, inferred"
        " from the brightest pixel",
    )
    background: Background | None = Field(
        default=None, description="colour behind transparent pixels; null: white, but black for a white drawing"
    )
    test_fraction: float = Field(
        default=0.2, gt=0, lt=1, description="fraction of each class for testing if there is no test/"
    )
    split_seed: int = Field(default=0, ge=0, lt=2**32, description="seed of the train/test split if there is no test/")
    in_memory: bool | None = Field(
        default=None,
        description="decode all images at the start; false: read them for each batch; null: true for up to 100,000"
        " images with 256 MiB of pixels, unless augment.min_area is set",
    )
    loader_workers: int | None = Field(  # type: ignore[assignment]
        default=None,
        ge=0,
        le=1024,
        description="DataLoader workers of each training process; null: none for images in memory, else its share of"
        " the CPUs minus one, from 1 to 16",
    )
    eval_batch_size: int = Field(
        default=1000, ge=1, description="evaluation batch size; the default is reduced if size is above 64"
    )

    @model_validator(mode="after")
    def _scale_default_eval_batch_size(self) -> Self:
        if "eval_batch_size" not in self.model_fields_set:
            batch_size = min(self.eval_batch_size, max(1, _PIXELS_PER_EVAL_BATCH // self.size**2))
            object.__setattr__(self, "eval_batch_size", batch_size)  # bypass pydantic's frozen-model check
        return self


@DATA.register(ImageFolderConfig)
def image_folder(config: ImageFolderConfig) -> RawData:
    """Read a folder of images; the classes are the folder names in alphabetical order."""
    return _load_image_folder(config, None)


def load_images_for_resume(config: ImageFolderConfig, form: ImageFormat, classes: list[str]) -> RawData:
    """Load the images for a resumed run, keeping the class order and pixel scaling that it was started with."""
    return _load_image_folder(config.model_copy(update={"white": config.white or form.white}), classes)


def _load_image_folder(config: ImageFolderConfig, classes: list[str] | None) -> RawData:
    root = Path(config.root).expanduser()
    config = _with_label_file(config)
    train_folder, test_folder = _find_split_folders(config)
    val_folder = find_validation(root, train_folder, test_folder) if config.held_out == "validation" else None
    test_folder = val_folder or test_folder
    if config.labels is None:
        splits = [list_by_folders(train_folder, classes)]
    else:
        label_file = root / Path(config.labels).expanduser()
        splits = [list_by_labels(train_folder, label_file, config.encoding, classes, "data.labels")]
    classes = splits[0].classes
    if len(classes) < 2:
        raise UserError(
            f"data.root: {root} has only the class {classes[0]!r}, expected at least two folders with images; set"
            " data.root to the folder that contains the class folders, or data.labels to a file with the labels"
        )
    if test_folder is not None:
        splits.append(
            list_by_folders(val_folder, classes) if val_folder else _list_test_images(test_folder, config, classes)
        )
    if config.labels is not None and test_folder is not None:
        _check_disjoint(*splits)
    max_pixel = max_high_bit_depth_pixel(_sample_paths(splits), PILLOW_NEEDED_BY)
    white_level = config.white
    if white_level is None and max_pixel is not None:
        white_level = infer_white_level(max_pixel)

    image_format = ImageFormat(
        size=config.size, grayscale=config.grayscale, white=white_level, background=config.background
    )
    in_memory = _should_preload(config, image_format, splits)
    sources = [_make_sample_source(split, image_format, in_memory) for split in splits]
    if test_folder is None:
        test_size = max(1, round(config.test_fraction * len(sources[0])))
        sources = [sources[0].subset(part) for part in stratified_split(splits[0].labels, test_size, config.split_seed)]
    train, test = sources

    summary_parts = [
        f"{train_folder}: {pluralize(len(splits[0].paths), 'image')}, {len(classes):,} classes ({name_list(classes)})",
        f"held out: {len(test):,} {'of them' if test_folder is None else f'in {test_folder}'}",
    ]
    if config.labels is not None:
        summary_parts.insert(1, f"labels from {config.labels}")
    if not in_memory and config.in_memory is None:
        summary_parts.append("the files are read for each batch")
    if max_pixel is not None:
        summary_parts.append(f"white is {white_level:g} in images of more than 8 bits")
    summary = summary_line(summary_parts, _unused_folders(root, train_folder, test_folder) + _describe_skipped(splits))
    warnings = _collect_warnings(train_folder, splits)
    if (
        test_folder is None
        and train_folder != skip_wrapper_folders(root)
        and (unused_folders := find_held_out_folders(root)[0])
    ):
        warnings.append(
            f"{unused_folders[0]} has no class subfolders, so training images are held out instead; if a file such as"
            " val/val_annotations.txt has its classes, name it in data.test_labels"
        )
    if config.white is None and max_pixel is not None and 16 * max_pixel < infer_white_level(max_pixel):
        problem = f"the brightest pixel found is {max_pixel:g} of {white_level:g}, so the images are nearly black"
        warnings.append(Violation(f"{problem}; set data.white", "ambiguous_data"))
    return RawData(
        train,
        test,
        len(classes),
        summary=summary,
        warnings=warnings,
        class_names=classes,
        images=image_format,
        loader_workers=_num_loader_workers(in_memory),
        is_validation=bool(val_folder),
    )


def load_held_out_images(config: ImageFolderConfig, form: ImageFormat, classes: list[str]) -> RawData:
    """Load a trained model's evaluation images. Training images are read only if the test set is split off them."""
    form = form.model_copy(update={"white": config.white or form.white, "background": config.background})
    config = _with_label_file(config)
    folder = None
    if config.held_out == "test" and config.test_root is not None:
        folder = _resolve_test_root(config.test_root, classes)
    elif config.held_out == "test":
        _, folder = _find_split_folders(config)
    if folder is None:
        return _load_image_folder(config.model_copy(update=dict(form)), classes)
    split = _list_test_images(folder, config, classes)
    in_memory = _should_preload(config, form, [split])
    images = _make_sample_source(split, form, in_memory)
    summary = summary_line([f"{folder}: {pluralize(len(images), 'image')}"], _describe_skipped([split]))
    return RawData(
        images,
        images,
        len(classes),
        summary=summary,
        warnings=_collect_warnings(folder, [split]),
        loader_workers=_num_loader_workers(in_memory),
    )


def _with_label_file(config: ImageFolderConfig) -> ImageFolderConfig:
    """If there are no class folders and the root holds exactly one CSV file, use that file as `labels`."""
    root = Path(config.root).expanduser()
    if config.labels is not None or not root.is_dir() or has_several_classes(root):
        return config
    files = [path.name for path in root.glob("*.csv") if not is_hidden(path) and path.name != config.test_labels]
    has_classes = has_several_classes(find_splits(root)[0])
    return config.model_copy(update={"labels": files[0]}) if len(files) == 1 and not has_classes else config


def _check_disjoint(train: ImageSplit, test: ImageSplit) -> None:
    """Reject images that are in both splits, and keep test images from being reported as unlabelled training images."""
    train_paths, test_paths = ({split.paths[index] for index in range(len(split.paths))} for split in (train, test))
    if shared_paths := train_paths & test_paths:
        raise UserError(
            f"data.labels: got {pluralize(len(shared_paths), 'held-out image')} such as {min(shared_paths)}, expected"
            " only training images; remove the held-out images from the label file"
        )
    train.unlabelled = [path for path in train.unlabelled if str(path) not in test_paths]


def _resolve_test_root(test_root: str, classes: list[str]) -> Path:
    folder = Path(test_root).expanduser()
    if not folder.is_dir():
        raise UserError(f"data.test_root: found no folder {folder}, expected a folder with one subfolder per class")
    return skip_wrapper_folders(folder, classes)


def _find_split_folders(config: ImageFolderConfig) -> tuple[Path, Path | None]:
    root = Path(config.root).expanduser()
    if not root.is_dir():
        raise UserError(
            f"data.root: found no folder {root}, expected one with train/ and test/, or with one folder per class"
        )
    if config.labels is not None:
        train_folder, held_out_folder = labelled_splits(root)
        if config.test_root is not None:
            return train_folder, _resolve_test_root(config.test_root, [])
        return train_folder, None if config.test_labels is None else held_out_folder
    train_folder, test_folder = find_splits(root)
    if config.test_root is not None:
        return train_folder, _resolve_test_root(config.test_root, [folder.name for folder in subfolders(train_folder)])
    if config.test_labels is not None:
        validation, test = find_held_out_folders(root)
        if train_folder == skip_wrapper_folders(root) or not (validation or test):
            raise UserError(
                f"data.test_labels: cannot find the images for these labels, because {root} does not contain both"
                " train/ and val/; set data.test_root to the folder of the held-out images"
            )
        return train_folder, (validation or test)[0]
    return train_folder, test_folder


def _list_test_images(folder: Path, config: ImageFolderConfig, classes: list[str]) -> ImageSplit:
    if config.test_labels is None:
        return list_by_folders(folder, classes)
    root = Path(config.root).expanduser()
    label_file = root / Path(config.test_labels).expanduser()
    split = list_by_labels(folder, label_file, config.encoding, classes, "data.test_labels")
    if (missing := split.unlabelled) and folder != root:
        raise UserError(
            f"{label_file}: has no class for {len(missing):,} of the images, such as {missing[0]}; add a line for each"
            " image"
        )
    split.unlabelled = []  # in the root folder, images without a test label are training images
    return split


def _should_preload(config: ImageFolderConfig, image_format: ImageFormat, splits: list[ImageSplit]) -> bool:
    if config.augment.min_area is not None:
        if config.in_memory:
            raise UserError(
                "data.in_memory: got true, expected false, because data.augment.min_area crops from the full-size"
                " image files"
            )
        return False
    if config.in_memory is not None:
        return config.in_memory
    num_images = sum(len(split.paths) for split in splits)
    pixel_bytes = num_images * image_format.size**2 * (1 if image_format.grayscale else 3)
    return num_images <= _MAX_IMAGES_IN_MEMORY and pixel_bytes <= _MAX_BYTES_IN_MEMORY


def _num_loader_workers(in_memory: bool) -> int:
    return 0 if in_memory else default_loader_workers(usable_processors())


def _make_sample_source(split: ImageSplit, image_format: ImageFormat, in_memory: bool) -> SampleSource:
    """Wrap a split's images as an in-memory tensor or a lazily decoded dataset, dropping files found to be corrupt."""
    files = ImageFiles(split.paths, split.labels, image_format)
    if in_memory:
        pixels, errors_by_index = files.decode_all()
        split.skip(errors_by_index)
        return TensorSource(pixels, torch.tensor(split.labels))
    split.skip(files.find_unreadable(range(0, len(files), _inspection_stride(len(files)))))
    return DatasetSource(ImageFiles(split.paths, split.labels, image_format), torch.tensor(split.labels))


def _sample_paths(splits: list[ImageSplit]) -> Iterator[Path]:
    """Yield an evenly spaced sample of the image paths of all splits."""
    images = ((split, image_index) for split in splits for image_index in range(len(split.paths)))
    for split, image_index in islice(images, 0, None, _inspection_stride(sum(len(split.paths) for split in splits))):
        yield Path(split.paths[image_index])


def _inspection_stride(images: int) -> int:
    """Return n such that checking every n-th image checks at most `_IMAGES_INSPECTED` images."""
    return -(-images // _IMAGES_INSPECTED)


def _unused_folders(root: Path, train_folder: Path, test_folder: Path | None) -> list[str]:
    """Describe the subfolders of `root` that are used for neither training nor testing, to report them as skipped."""
    root = skip_wrapper_folders(root)
    if train_folder == root:
        return []
    used_folders = [folder for folder in (train_folder, test_folder) if folder is not None]
    descriptions = []
    for folder in subfolders(root):
        if not any(used_folder.is_relative_to(folder) for used_folder in used_folders):
            reason = "neither for training nor held out" if has_several_classes(folder) else "no classes"
            descriptions.append(f"{folder.name}/ ({reason})")
    return descriptions


def _describe_skipped(splits: list[ImageSplit]) -> list[str]:
    descriptions = []
    if num_unreadable := sum(len(split.unreadable) for split in splits):
        descriptions.append(pluralize(num_unreadable, "damaged image"))
    if num_unassigned := sum(len(split.outside_class_folders) for split in splits):
        descriptions.append(f"{pluralize(num_unassigned, 'image')} outside the folders of the classes")
    other_files = [path for split in splits for path in split.others]
    return descriptions + skipped_files(other_files, [path for split in splits for path in split.hidden])


def _collect_warnings(train_folder: Path, splits: list[ImageSplit]) -> list[str]:
    warnings = [warning for split in splits for warning in split.warnings]
    if unlabelled := splits[0].unlabelled:
        warnings.append(f"skipped {pluralize(len(unlabelled), 'image')} without a label, such as {unlabelled[0]}")
    if read_errors := [problem for split in splits for problem in split.unreadable]:
        warnings.append(f"skipped {pluralize(len(read_errors), 'damaged image')}; the first is {read_errors[0]}")
    classes = splits[0].classes
    if len(folders := subfolders(train_folder)) > 1 and look_like_splits(folders):
        warnings.append(
            f"the classes {name_list(classes)} hold folders of the same names; if those are the classes, set data.root"
            " to the folder for training and data.test_root to the held-out one"
        )
    first_spelling: dict[str, str] = {}
    for name in classes:
        if (other := first_spelling.setdefault(normalize_name(name), name)) != name:
            warnings.append(
                f"the classes {other!r} and {name!r} differ only in case; if they are the same class, merge the folders"
            )
    if unsupported_files := sorted(
        path for split in splits for path in split.others if path.suffix.lower() in _UNSUPPORTED_IMAGE_SUFFIXES
    ):
        warnings.append(
            f"skipped {pluralize(len(unsupported_files), 'image')} in formats such as {unsupported_files[0]}; convert"
            " them to PNG"
        )
    return warnings
