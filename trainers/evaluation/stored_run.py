"""`gosgd.open_run`: access to a run's metrics, final model and preprocessing."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from gosgd.trainers.checkpoints.consensus import checkpoints_replace_final_model
from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.trainers.evaluation.final_evaluation import evaluate_final_model
from gosgd.trainers.evaluation.trained_model import TrainedModel
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.trainers.data.preprocessing import Preprocessing
    from gosgd.trainers.hub.tokenizer import Tokenizer

_log = logging.getLogger("gosgd")


def open_run(path: str | os.PathLike[str]) -> Run:
    """Open a run directory from this or an earlier release, without importing the run's custom components.

    Raises:
        ValueError: the folder is not a run directory, or a later release wrote it.
    """
    return Run(path)


class Run:
    """A run directory, which may still be in use: `summary` and `metrics` are read at each access.

    Attributes:
        path: the directory.
        config: the configuration with all defaults, as nested dictionaries.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).expanduser().absolute()
        self._directory = RunDirectory(self.path)
        self.config = self._directory.read_config()
        self._cached_model: TrainedModel | None = None
        self._cached_job_number: int | None = None

    def __repr__(self) -> str:
        return f"Run({str(self.path)!r})"

    @property
    def summary(self) -> dict[str, Any]:
        """The entries of final/summary.json, such as `loss` and `accuracy`; empty until the job has ended."""
        return self._directory.summary_of_last_job()

    @property
    def metrics(self) -> list[dict[str, Any]]:
        """Evaluation results of the averaged model, oldest first, with entries such as `step` and `test_loss`."""
        return read_lines(self._directory.metrics)

    @property
    def worker_metrics(self) -> dict[int, list[dict[str, Any]]]:
        """The training metrics of each rank, oldest first, with entries such as `step` and `loss`."""
        return self._directory.read_worker_metrics()

    @property
    def class_names(self) -> list[str]:
        """Class names in logit order, or indices as strings if they are unnamed. Empty for tasks without classes."""
        inputs = self._final_or_best_model.inputs
        return [] if inputs.task in ("language_model", "regression") else inputs.class_names_or_indices()

    @property
    def preprocessing(self) -> Preprocessing:
        """The values that `preprocess` applies, such as `mean` and `std`."""
        return self._final_or_best_model.inputs.preprocessing

    @property
    def tokenizer(self) -> Tokenizer | None:
        """The Hugging Face tokenizer of a language model; None for byte-level models and other data."""
        return self._final_or_best_model.tokenizer

    def load_model(
        self,
        device: torch.device | str = "cpu",
        *,
        best: bool = False,
        worker: int | None = None,
        model: nn.Module | None = None,
        name: str | None = None,
    ) -> nn.Module:
        """Return a new module with the final weights, in evaluation mode. A custom model's code is imported.

        Without a final model, it has the consensus of the newest checkpoints, and a warning lists their steps.
        For the task `regression`, the new module returns float64 in the target's units.

        Args:
            best: load the weights with the best evaluation score, saved by `train.monitor`, instead of the final ones.
            worker: for runs in which each worker keeps its own layers (`exchange.local`), whose layers to load.
            model: load the weights into this module instead, and move it to `device`. Runs with `loop` need it.
            name: which of the modules that a loop has attached to load into `model`.

        Raises:
            ValueError: the run has no such model, or the model cannot be built.
        """
        if name is not None and (model is None or not self.config.get("loop")):
            raise UserError(f"got name={name!r}, expected it only for a run with `loop`, and together with model=")
        trained_model = self._select_model(best, worker)
        for warning in trained_model.warnings():
            _log.warning("%s", warning)
        loaded = trained_model.load_for_prediction() if model is None else trained_model.load_into(model, name)
        return loaded.to(device)

    def preprocess(self, samples: Any) -> Tensor:
        """Apply the run's evaluation preprocessing to raw samples, and return a batch of model inputs on the CPU.

        Args:
            samples: one or more samples. Images can be files, Pillow images or raw pixels [N, C, H, W]. Table rows can
                be a file, a DataFrame, dictionaries or features [N, F]. A language model takes one string, which is
                formatted as a user message if the model was trained on chats.

        Raises:
            ValueError: the samples do not match the format of the training data.
        """
        return self._final_or_best_model.preprocess(samples)

    def evaluate(
        self, overrides: Sequence[str] = (), *, best: bool = False, worker: int | None = None
    ) -> dict[str, float]:
        """Evaluate the final model, and return its metrics under the same names as in `summary`.

        Args:
            overrides: `KEY=VALUE` strings that select other data, as for `gosgd evaluate`.
            best: evaluate the best-scoring model, saved by `train.monitor`, instead of the final model.
            worker: for runs in which each worker keeps its own layers (`exchange.local`), whose layers to load.

        Raises:
            ValueError: the data cannot be read, or does not fit the model.
        """
        trained_model = self._select_model(best, worker)
        result = evaluate_final_model(trained_model, [overrides] if isinstance(overrides, str) else overrides)
        for warning in result.warnings:
            _log.warning("%s", warning)
        return result.metrics

    def _select_model(self, best: bool, worker: int | None) -> TrainedModel:
        if checkpoints_replace_final_model(self._directory) or (self._cached_model and self._cached_model.consensus):
            self._cached_model = None  # a running job writes newer checkpoints
        return TrainedModel(self._directory, best, worker) if best or worker is not None else self._final_model

    @property
    def _final_or_best_model(self) -> TrainedModel:
        """The saved model to read classes and preprocessing from: the final one, or else the best-scoring one."""
        if not weights_file(self._directory.final).is_file() and weights_file(self._directory.best).is_file():
            return TrainedModel(self._directory, best=True)
        return self._final_model

    @property
    def _final_model(self) -> TrainedModel:
        # Invalidate the cached model after a resume, because the new job may have trained on different data.
        job_number = self._directory.stored_summary().get("job")
        if self._cached_model is None or job_number != self._cached_job_number:
            self._cached_model, self._cached_job_number = TrainedModel(self._directory), job_number
        return self._cached_model
