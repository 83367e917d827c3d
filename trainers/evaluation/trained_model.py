"""Loads a run's final or best model for any task, without the training data."""

from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.configs import stored_objects
from gosgd.gossip.runtime.devices.device_assignment import assign_device
from gosgd.trainers import data as datasets
from gosgd.trainers.checkpoints.best_model import read_best_model
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus, checkpoints_replace_final_model
from gosgd.trainers.checkpoints.final_model import load_model
from gosgd.trainers.checkpoints.model_inputs import (
    ModelInputs,
    describe_model_inputs,
    read_model_inputs,
    stored_encoding,
)
from gosgd.trainers.checkpoints.personal_layers import load_personal_layers
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.new_samples import preprocess_samples
from gosgd.trainers.data.text.token_coding import choose_codec
from gosgd.trainers.evaluation.completed_run import (
    best_weights_path,
    build_seeded_model,
    final_weights_path,
    load_config,
    rebuild_model,
)
from gosgd.trainers.evaluation.text_model import ModelFolder
from gosgd.trainers.hub.tokenizer import Tokenizer, load_tokenizer, prompt_ids
from gosgd.trainers.local_step.components import rebuild_from_checkpoints
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.tasks.regression import predict_in_target_units
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state
from gosgd.utils.errors import UserError


class TrainedModel:
    """A run's final or best-scoring model, and the config it was trained with.

    Args:
        worker: for runs in which each worker keeps its own layers (`exchange.local`), whose layers to load.

    Raises:
        UserError: the folder is not a `gosgd train` run, or has neither a final model nor checkpoints.
    """

    def __init__(self, directory: RunDirectory, best: bool = False, worker: int | None = None) -> None:
        if best and worker is not None:
            raise UserError(
                "`best` and `worker` cannot be combined, because each worker's local layers are saved only with the"
                " final model"
            )
        if "script" in directory.read_config():
            raise UserError(
                f"{directory.path} is a run of a script (`gosgd run`), but only runs of `gosgd train` can be loaded;"
                " load the files that your script saved instead"
            )
        self.directory = directory
        self.is_best = best
        self.worker = worker
        self.consensus = None
        self._folder = directory.best if best else directory.final
        if not best and checkpoints_replace_final_model(directory):
            self.consensus = CheckpointConsensus.of_run(directory)
        else:
            self._weights_path = best_weights_path(directory) if best else final_weights_path(directory)

    @cached_property
    def run(self) -> RunConfig:
        return load_config(self.directory)

    @cached_property
    def inputs(self) -> ModelInputs:
        """The model's input format. Runs from gosgd 0.5 or earlier may lack it, so their training data is read."""
        if self.consensus is None:
            saved_inputs = read_model_inputs(self._weights_path)
        else:
            saved_inputs = ModelInputs.from_metadata(self.consensus.checkpoints[0][1].get("model_metadata", {}))
        if saved_inputs is not None:
            return saved_inputs
        try:
            return describe_model_inputs(self.run, self._training_data())
        except UserError as error:
            raise UserError(
                f"cannot load the training data named in {self.directory.resolved}, which is needed to recompute the"
                f" preprocessing of a run from an earlier release: {error}"
            ) from error

    @preserve_rng_state()
    def _training_data(self) -> Data:
        encoding = stored_encoding(self.directory)
        return datasets.build(self.run.data) if encoding is None else load_run_data(self.run, encoding)

    @cached_property
    def tokenizer(self) -> Tokenizer | None:
        """The tokenizer used in training, or None if it is unknown."""
        if not self.inputs.has_tokenizer:
            return None
        if self.consensus is not None:
            return self._training_data().tokenizer
        return load_tokenizer(str(self._folder), getattr(self.run.data, "trust_remote_code", False))

    def stored_metrics(self) -> dict[str, Any]:
        """Return the metrics that the run has measured for this model on its whole held-out set, if any."""
        if self.worker is not None or self.consensus is not None:
            return {}
        if not self.is_best:
            return self.directory.summary_of_last_job()
        best = read_best_model(self._folder)
        return {} if best is None or best.criterion.eval_samples else dict(best.metrics)

    def warnings(self) -> list[str]:
        """Return warnings if the run is unfinished, was interrupted or has diverged."""
        path, summary = self.directory.path, self.directory.summary_of_last_job()
        if self.is_best:
            has_ended = summary and not summary.get("interrupted")
            return [] if has_ended else [f"{path} has not finished, so this is the best model so far"]
        if self.consensus is not None:
            return [self.consensus.describe()]
        if not summary:
            return [f"the last job of {path} has not ended, so final/ may have the model of an earlier one"]
        if summary.get("interrupted"):
            return [f"{path} was stopped at step {summary['steps']:,}, so its model is not fully trained"]
        if missing := summary.get("missing_workers"):
            return [f"the final model of {path} lacks the last weights of workers {missing}"]
        return [f"the training of {path} has diverged"] if summary.get("diverged") else []

    def load(self) -> nn.Module:
        """Return the model on the CPU, in evaluation mode."""
        stored_objects.load.cache_clear()  # otherwise two calls could return the same cached, unpickled nn.Module
        with preserve_rng_state():
            if self.consensus is not None:
                if self.consensus.needs_initial_model:
                    return rebuild_from_checkpoints(self.consensus, self.worker).eval()
                return self.load_into(build_seeded_model(self.run.model, self.inputs, self.run.seed))
            if isinstance(self.run.model, PretrainedConfig) and self.inputs.task == "language_model":
                trust_code = self.run.model.trust_remote_code or getattr(self.run.data, "trust_remote_code", False)
                model = ModelFolder(self._folder, trust_code).load().model
            else:
                model = rebuild_model(self.run.model, self.inputs, self._folder, self.run.seed)
        if self.worker is not None:
            load_personal_layers(model, self.directory, self.worker)
        return model.eval()

    def load_into(self, model: nn.Module, name: str | None = None) -> nn.Module:
        """Load the weights, or those of a loop's module `name`, into a model. Return it in evaluation mode."""
        if self.consensus is None:
            load_model(model, self._folder, name)
            if self.worker is not None:
                load_personal_layers(model, self.directory, self.worker, name)
        elif self.consensus.needs_initial_model:
            model.load_state_dict(self.load().state_dict())
        else:
            self.consensus.load_into(model, self.worker, name)
        return model.eval()

    def load_for_prediction(self) -> nn.Module:
        """Like `load`, but a regression model's outputs are converted back to the target's original units."""
        model = self.load()
        if (target_scale := self.inputs.preprocessing.target_scale) is not None:
            predict_in_target_units(model, target_scale)
        return model

    def preprocess(self, samples: Any) -> Tensor:
        inputs = self.inputs
        if inputs.task != "language_model":
            return preprocess_samples(samples, inputs.preprocessing, self.run.data)
        if self.tokenizer is None and not inputs.is_bytes:
            raise UserError(
                "the run was trained on token ids and has no tokenizer; tokenize the text yourself and pass the ids to"
                " the model"
            )
        if not isinstance(samples, str) or not samples:
            raise UserError(f"samples: got {samples!r:.60}, expected one non-empty string for a language model")
        if self.tokenizer is None:
            return torch.tensor([choose_codec(None, None, is_bytes=True).encode(samples)])
        return torch.tensor([prompt_ids(self.tokenizer, samples, inputs.is_chat)])


def move_to_gpu(model: nn.Module) -> torch.device:
    """Move a model to a GPU if there is one that has room for it, and return its device."""
    try:
        device = assign_device(0, workers=1)
        model.to(device)
    except RuntimeError:  # out of GPU memory: another job is using it, or the model is too large
        device = torch.device("cpu")
        model.to(device)
        torch.cuda.empty_cache()  # release the partially copied weights for other jobs
    return device
