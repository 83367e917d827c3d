"""Loads held-out data for a trained model, with the same preprocessing and classes as in training."""

from typing import Any

from gosgd.trainers import data as datasets
from gosgd.trainers.checkpoints.model_inputs import ModelInputs
from gosgd.trainers.data.augmentation import Augment
from gosgd.trainers.data.base import DATA, CustomData, Data, DataConfig, ImageConfig
from gosgd.trainers.data.images.image_folder import ImageFolderConfig, load_held_out_images
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.data.tables.table_dataset import TableConfig, load_test_table, split_table
from gosgd.trainers.data.text.text_dataset import TextConfig
from gosgd.trainers.data.text.token_dataset import TokensConfig
from gosgd.trainers.evaluation.trained_model import TrainedModel
from gosgd.utils.errors import UserError

_MODALITY_NAMES = {ImageConfig: "images", TableConfig: "a table", TextConfig: "text", TokensConfig: "token ids"}


def evaluation_data(config: Any, trained: TrainedModel) -> Data:
    """Load a dataset for evaluation only. The result must not be used for training batches.

    If the configuration names a test file or folder, the training data is not read.

    Raises:
        UserError: the data cannot be read, or does not fit the model.
    """
    if _modality(config) != (trained_modality := _modality(trained.run.data)):
        raise UserError(f"data.name: got {config.name}, expected {trained_modality} as in training")
    if isinstance(config, TextConfig | TokensConfig):
        return _load_token_data(config, trained)
    inputs = trained.inputs
    preprocessing = inputs.preprocessing
    if isinstance(config, CustomData):
        is_regression = preprocessing.target_scale is not None
        data = datasets.build(config, workers=trained.run.run.workers, encoding=inputs, regression=is_regression)
    else:
        overrides: dict[str, Any] = {"train_samples": None}
        if isinstance(config, ImageConfig):
            overrides["augment"] = Augment(crop=preprocessing.crop, padding=preprocessing.padding)
        data = MapStyleData(_load_raw_data(config, inputs), config.model_copy(update=overrides), preprocessing)
    _check_classes(data, inputs, may_have_fewer=isinstance(config, CustomData))
    data.classes = inputs.classes
    return data


def _modality(config: Any) -> str:
    return next(
        (name for config_class, name in _MODALITY_NAMES.items() if isinstance(config, config_class)), "custom data"
    )


def _load_raw_data(config: DataConfig, inputs: ModelInputs) -> RawData:
    preprocessing = inputs.preprocessing
    if isinstance(config, TableConfig):
        assert preprocessing.table is not None
        if config.test_path is not None and config.held_out == "test":
            return load_test_table(config, config.test_path, preprocessing.table, inputs.class_names)
        return split_table(config, preprocessing.table, inputs.class_names)
    if isinstance(config, ImageFolderConfig):
        assert preprocessing.images is not None
        raw_data = load_held_out_images(config, preprocessing.images, inputs.class_names_or_indices())
    else:
        raw_data = DATA.get(config.name)(config)  # type: ignore[attr-defined]
    shape = raw_data.test[:1][0].shape[1:]
    if (shape, raw_data.full_scale) != (preprocessing.raw_shape, preprocessing.full_scale):
        raise UserError(
            f"got images of shape {list(shape)} with pixels up to {raw_data.full_scale:g}, expected shape"
            f" {list(preprocessing.raw_shape)} with pixels up to {preprocessing.full_scale:g} as in training"
        )
    return raw_data


def _check_classes(data: Data, inputs: ModelInputs, may_have_fewer: bool) -> None:
    """Reject classes that differ from training. Custom data may have fewer, if some labels never occur in it."""
    if data.class_names and inputs.class_names and tuple(data.class_names) != inputs.class_names:
        raise UserError(
            f"got the classes {name_list(data.class_names)}, expected {name_list(inputs.class_names)} as in training"
        )
    if data.classes > inputs.classes or (data.classes < inputs.classes and not may_have_fewer):
        raise UserError(f"got data with {data.classes:,} classes, expected the {inputs.classes:,} of the model")


def _load_token_data(config: TextConfig | TokensConfig, trained_model: TrainedModel) -> Data:
    inputs = trained_model.inputs
    has_explicit_context = config.context is not None and "context" in config.model_fields_set
    overrides: dict[str, Any] = {"context": config.context if has_explicit_context else inputs.context}
    if overrides["context"] > inputs.context:
        raise UserError(f"data.context: got {config.context}, expected at most {inputs.context} as in training")
    if config.test_path is not None and config.held_out == "test":
        overrides["path"] = config.test_path
    if isinstance(config, TokensConfig):
        overrides["vocab_size"] = inputs.classes
    else:
        overrides["tokenizer"] = trained_model.run.data.tokenizer
    data = datasets.build(config.model_copy(update=overrides))  # type: ignore[arg-type]
    if trained_model.tokenizer is not None and data.tokenizer.get_vocab() != trained_model.tokenizer.get_vocab():
        raise UserError(
            f"the tokenizer {overrides['tokenizer']} has different token ids than in training; restore its files"
        )
    return data
