"""Applies a trained model to a table or to image files, one batch at a time."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.configs import Custom, load
from gosgd.configs.user_components import signature
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.files.folder_listing import list_folder, skipped_files
from gosgd.trainers.data.images.image_files import IMAGE_SUFFIXES, UnreadableImageError
from gosgd.trainers.data.new_samples import model_inputs, read_images
from gosgd.trainers.data.normalization import input_dtype
from gosgd.trainers.data.summary_line import join_with_and, pluralize
from gosgd.trainers.data.tables.columns import unused_columns
from gosgd.trainers.data.tables.reading import open_features
from gosgd.trainers.evaluation.evaluation_data import evaluation_data
from gosgd.trainers.evaluation.trained_model import TrainedModel, move_to_gpu
from gosgd.trainers.tasks import TASKS, Task
from gosgd.trainers.tasks.base import extract_logits
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.errors import UserError

_OVERRIDABLE_OPTIONS = (
    *(f"data.{name}" for name in ("delimiter", "decimal", "encoding", "header", "skip_rows", "eval_batch_size")),
    "train.precision",
    "run.device",
)


class BatchPredictor:
    """Generates the output rows of `gosgd predict`.

    Args:
        overrides: `KEY=VALUE` strings that set the input format and the device.
        all_probabilities: whether to output a probability column for every class.

    Attributes:
        samples: number of samples predicted so far.
        warnings: messages for the user; more may be added while `rows` is iterated.

    Raises:
        UserError: the model takes neither tables nor images, or an option cannot be overridden for prediction.
    """

    def __init__(self, trained: TrainedModel, overrides: Sequence[str], all_probabilities: bool) -> None:
        inputs = trained.inputs
        self._preprocessing = inputs.preprocessing
        if inputs.task == "language_model":
            raise UserError(
                "prediction works on tables and images, but this run has a language model; use gosgd sample"
            )
        if self._preprocessing.table is None and self._preprocessing.images is None:
            raise UserError(
                "cannot predict for a run on custom data, because its transforms are not stored; apply them in Python,"
                " and call gosgd.open_run(RUN_DIR).load_model()"
            )
        self._run = _with_overrides(trained, overrides)
        model = trained.load_for_prediction()
        self._device = move_to_gpu(model) if self._run.run.device != "cpu" else torch.device("cpu")
        self._precision = Precision(self._run.train.precision, self._device)
        self._forward = _make_forward_fn(trained, model)
        self._input_dtype = input_dtype(model)
        self.samples = 0
        self.warnings = trained.warnings()

        num_outputs = self._run_model(torch.zeros(2, *inputs.shape)).shape[1]
        has_logits = inputs.task == "classification" and num_outputs == inputs.classes
        self._class_names = inputs.class_names_or_indices() if has_logits else []
        self._all_probabilities = all_probabilities
        if all_probabilities and not has_logits:
            raise UserError(
                "--probabilities: got a model that does not output one logit per class, expected a classifier"
            )
        if has_logits:
            probability_columns = [f"probability_{name}" for name in self._class_names] if all_probabilities else []
            self._output_columns = ["prediction", "probability", *probability_columns]
        else:
            self._output_columns = (
                ["prediction"] if num_outputs == 1 else [f"prediction_{index}" for index in range(num_outputs)]
            )
            if inputs.task == "classification":
                self.warnings.append("the model has no logit for each class, so the predictions are its raw outputs")

    def rows(self, paths: Sequence[Path]) -> Iterator[list[Any]]:
        """Yield the header, and then one row per sample in input order."""
        return self._predict_images(paths) if self._preprocessing.table is None else self._predict_table(paths)

    def _predict_table(self, paths: Sequence[Path]) -> Iterator[list[Any]]:
        layout = self._preprocessing.table
        assert layout is not None
        if len(paths) > 1 or paths[0].is_dir():
            actual_input = f"{len(paths)} inputs" if len(paths) > 1 else f"the folder {paths[0]}"
            raise UserError(
                f"got {actual_input}, expected one table file with the same feature columns as {layout.path}"
            )
        reader = open_features(paths[0], self._run.data, layout, needs_same_names=True)
        passthrough_columns = unused_columns(reader.file, reader.columns)
        reserved_names = ["row", *self._output_columns]
        passthrough_titles = [
            f"input_{title}" if title in reserved_names else title
            for title in map(reader.file.title, passthrough_columns)
        ]
        yield ["row", *passthrough_titles, *self._output_columns]
        for features, passthrough_values in reader.feature_blocks(passthrough_columns):
            first_row = self.samples + 1
            batches = torch.split(torch.from_numpy(features), self._run.data.eval_batch_size)
            results = [result for batch in batches for result in self._predict(batch)]
            for row_number, (result, *cells) in enumerate(zip(results, *passthrough_values, strict=True), first_row):
                yield [row_number, *cells, *result]
        self.warnings += reader.file.warnings

    def _predict_images(self, paths: Sequence[Path]) -> Iterator[list[Any]]:
        files = [file for path in paths for file in self._image_files(path)]
        yield ["file", *self._output_columns]
        read_errors = []
        batch_size = self._run.data.eval_batch_size
        for start in range(0, len(files), batch_size):
            batch = files[start : start + batch_size]
            images = {}
            for index, file in enumerate(batch):
                try:
                    images[index] = read_images([file], self._preprocessing)
                except UnreadableImageError as error:
                    read_errors.append(str(error))
            results = dict(zip(images, self._predict(torch.cat([*images.values()])), strict=True)) if images else {}
            for index, file in enumerate(batch):
                yield [str(file), *results.get(index, [None] * len(self._output_columns))]
        if not self.samples:
            raise UserError(f"{read_errors[0]}; expected images, as in training")
        if read_errors:
            self.warnings.append(
                f"no prediction for {pluralize(len(read_errors), 'damaged image')}, such as {read_errors[0]}"
            )

    def _image_files(self, path: Path) -> list[Path]:
        if not path.is_dir():
            return [path]
        listing = list_folder(path, IMAGE_SUFFIXES)
        if not listing.files:
            raise UserError(
                f"got the folder {path}, which contains no images; expected files that end in"
                f" {', '.join(IMAGE_SUFFIXES)}"
            )
        self.warnings += [f"{path}: skipped {files}" for files in skipped_files(listing.others, [])]
        return listing.files

    def _run_model(self, inputs: Tensor) -> Tensor:
        if inputs.is_floating_point():
            inputs = inputs.to(self._input_dtype)
        with torch.no_grad(), self._precision.forward():
            outputs = extract_logits(self._forward(inputs.to(self._device)), "[N, outputs]")
        return outputs.reshape(len(inputs), -1).cpu().double()

    def _predict(self, raw_samples: Tensor) -> list[list[Any]]:
        """Return one row of prediction values per raw sample, in the order of the output columns."""
        outputs = self._run_model(model_inputs(raw_samples, self._preprocessing))
        values = outputs.softmax(1) if self._class_names else outputs
        if len(non_finite := (~values.isfinite()).nonzero()):
            raise UserError(
                f"got NaN or infinity from the model for sample {self.samples + int(non_finite[0, 0]) + 1:,}, expected"
                " finite outputs; check the sample's input values, and whether training has diverged"
            )
        self.samples += len(raw_samples)
        if not self._class_names:
            return values.tolist()
        top_probability = values.amax(1, keepdim=True)
        probabilities = torch.cat([top_probability, values], 1) if self._all_probabilities else top_probability
        labels = outputs.argmax(1).tolist()
        return [
            [self._class_names[label], *row]
            for label, row in zip(labels, probabilities.round(decimals=6).tolist(), strict=True)
        ]


def _with_overrides(trained: TrainedModel, overrides: Sequence[str]) -> RunConfig:
    override_keys = [override.partition("=")[0].strip() for override in overrides]
    for key in override_keys:
        if key not in _OVERRIDABLE_OPTIONS:
            raise UserError(
                f"cannot override {key} for prediction, expected one of {join_with_and(_OVERRIDABLE_OPTIONS)}"
            )
    # Reset `skip_rows`, which is specific to the training file and could drop data rows from another file.
    resets_skip_rows = getattr(trained.run.data, "skip_rows", None) and "data.skip_rows" not in override_keys
    return load(
        trained.directory.resolved, [*overrides, *(["data.skip_rows=null"] if resets_skip_rows else [])], RunConfig
    ).config


def _make_forward_fn(trained: TrainedModel, model: torch.nn.Module) -> Callable[[Tensor], Any]:
    """Return the function that computes outputs: the user's `Task.forward` override if there is one, else the model."""
    config = trained.run.task
    if not isinstance(config, Custom) or getattr(TASKS.get(config.path), "forward", None) is Task.forward:
        return model
    needs_data = "data" in signature(TASKS.get(config.path)).parameters
    task = TASKS.create(config, data=evaluation_data(trained.run.data, trained) if needs_data else None)
    return lambda inputs: task.forward(model, (inputs, None))
