"""Loads a trained language model from a run directory or a model folder, without needing its training data."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from gosgd.trainers import models
from gosgd.trainers.checkpoints.final_model import WEIGHTS_FILE, weights_file
from gosgd.trainers.checkpoints.model_folder import has_adapter, is_transformers_folder
from gosgd.trainers.checkpoints.model_inputs import ModelInputs, describe_model_inputs, read_model_inputs
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.batch import get_targets
from gosgd.trainers.evaluation.completed_run import load_completed_run, load_config, rebuild_model
from gosgd.trainers.hub.tokenizer import Tokenizer, load_tokenizer, max_context_length
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


@dataclass
class TextModel:
    """A language model on the CPU.

    Attributes:
        tokenizer: None for byte-level models and for pretokenized data without a known tokenizer.
        has_inferred_inputs: True if the weights file does not record the context length and chat format, so they were
            inferred from the tokenizer and the model config.
    """

    model: nn.Module
    inputs: ModelInputs
    tokenizer: Tokenizer | None
    has_inferred_inputs: bool = False


class ModelFolder:
    """The folder with a model's files, and the run to which it belongs.

    Args:
        path: a run directory, its `final/` subfolder, or any other folder with a model.
        trust_remote_code: allow the model's remote code to run, even if the run config does not enable it.

    Attributes:
        run: the training configuration, or None if the folder is not in a run directory.

    Raises:
        UserError: the path has no model, or a later release wrote the run.
    """

    def __init__(self, path: Path, trust_remote_code: bool) -> None:
        directory = RunDirectory(path)
        if not directory.resolved.is_file() and path.resolve().name == directory.final.name:
            directory = RunDirectory(path.parent if path.name == directory.final.name else path.resolve().parent)
        self._directory = directory
        directory.check_version()
        self.run: RunConfig | None = None
        self.path = path
        if directory.resolved.is_file():
            self.run = load_config(directory)
            directory.stored_summary()  # raises if the summary has a newer format version
            self.path = directory.final
            config_sections = (self.run.model, self.run.data)
            trust_remote_code |= any(getattr(section, "trust_remote_code", False) for section in config_sections)
        self._trust_remote_code = trust_remote_code
        if not weights_file(self.path).is_file() and not is_transformers_folder(self.path):
            raise UserError(
                f"got {path} without {WEIGHTS_FILE} or final/{WEIGHTS_FILE}, expected a finished run or the folder of"
                " a model"
            )
        saved_inputs = read_model_inputs(weights_file(self.path))
        if saved_inputs is not None:
            self._check_task(saved_inputs)
        self._inputs = saved_inputs if saved_inputs is not None and saved_inputs.context else None

    def _check_task(self, inputs: ModelInputs) -> None:
        if inputs.task != "language_model":
            raise UserError(f"{self._directory.path}: got a model trained for {inputs.task}, expected a language model")

    def load(self, **options: Any) -> TextModel:
        """Load the model, with `options` overriding fields of `PretrainedConfig`.

        Raises:
            UserError: the model is not a language model, or its files or the user's code cannot be loaded.
        """
        inputs = self._inputs
        if inputs is not None and isinstance(inputs.model, GptConfig):
            return self._rebuild_model(inputs.model, inputs)
        if self.run is not None and (inputs is None or inputs.model is None) and not options:
            try:
                return (
                    self._load_with_training_data() if inputs is None else self._rebuild_model(self.run.model, inputs)
                )
            except UserError:  # the training data or custom code may be missing, so fall back to transformers
                if not is_transformers_folder(self.path):
                    raise
        if not is_transformers_folder(self.path):
            raise UserError(
                f"the model in {self.path} cannot be built without the run's configuration; pass the run directory"
                " instead"
            )
        return self._load_with_transformers(options)

    def _rebuild_model(self, config: Any, inputs: ModelInputs) -> TextModel:
        model = rebuild_model(config, inputs, self.path, 0 if self.run is None else self.run.seed)
        return TextModel(model, inputs, self._load_tokenizer() if inputs.has_tokenizer else None)

    def _load_with_training_data(self) -> TextModel:
        """Load a model whose file does not record its input format (gosgd 0.2), deriving it from the training data."""
        completed_run = load_completed_run(self._directory)
        inputs = describe_model_inputs(completed_run.run, completed_run.data)
        self._check_task(inputs)
        if not inputs.context:
            inputs = inputs.model_copy(update={"context": get_targets(completed_run.data.example()).shape[1]})
        return TextModel(completed_run.model, inputs, completed_run.data.tokenizer)

    def _load_with_transformers(self, options: dict[str, Any]) -> TextModel:
        inputs = self._inputs or self._infer_inputs()
        if isinstance(inputs.model, PretrainedConfig):
            options = {"dtype": inputs.model.dtype} | options
        config = PretrainedConfig(path=str(self.path), trust_remote_code=self._trust_remote_code, **options)
        model: Any = models.build(config, (), 0)
        saved_class = (model.config.architectures or [type(model).__name__])[0]
        # Ignore case, because old configs spell Llama as LLaMA.
        if not has_adapter(model) and saved_class.lower() != type(model).__name__.lower():
            raise UserError(
                f"got {self.path} with a {saved_class}, expected a causal language model of transformers; for a custom"
                " model class, pass the run directory, and run this from the directory where you started training"
            )
        return TextModel(model, inputs, self._load_tokenizer() if inputs.has_tokenizer else None, self._inputs is None)

    def _infer_inputs(self) -> ModelInputs:
        tokenizer = self._load_tokenizer()
        context = max_context_length(str(self.path), tokenizer)
        return ModelInputs(
            model=PretrainedConfig(path=str(self.path)),
            shape=(context,),
            classes=len(tokenizer),
            context=context,
            is_chat=tokenizer.chat_template is not None,
        )

    def _load_tokenizer(self) -> Tokenizer:
        return load_tokenizer(str(self.path), self._trust_remote_code)
