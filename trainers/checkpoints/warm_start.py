"""`train.init_from`: initial weights from another run or from a file, matched by name and shape."""

import json
import logging
import os
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from gosgd.trainers.checkpoints.adapters import ADAPTER_FILE, adapter_state, has_adapter, load_adapter
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus, checkpoints_replace_final_model
from gosgd.trainers.checkpoints.final_model import EXTRA_STATE_FILE, WEIGHTS_FILE, weights_file
from gosgd.trainers.checkpoints.model_inputs import read_model_inputs, stored_encoding
from gosgd.trainers.checkpoints.model_state import load_extra_state
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.preprocessing import FITTED_OPTIONS, Encoding
from gosgd.trainers.hub.weight_conversion import convert_state_dict
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError, clip, one_line
from gosgd.utils.module_names import rename_for

_log = logging.getLogger("gosgd")
_STATE_DICT_KEYS = ("state_dict", "model_state_dict", "model")
"""Keys under which training checkpoints commonly store the model's state dict."""
_WRAPPER_PREFIXES = ("", "module.", "_orig_mod.module.", "model.")
"""State dict key prefixes added by DDP, torch.compile and a typical LightningModule."""
_MAX_LISTED_TENSORS = 20
_SHARD_INDEX_FILE = f"{WEIGHTS_FILE}.index.json"
"""Lists the files into which `save_pretrained` has split a large model."""


class WarmStart:
    """Matches the weights in `train.init_from` to a model. Every method but `load` also works on the meta device.

    Args:
        rebuild: builds the model of an unfinished run whose checkpoints do not describe all of it.

    Raises:
        UserError: the file cannot be read, or has none of the model's parameters.
    """

    def __init__(
        self, run: RunConfig, model: nn.Module, rebuild: Callable[[CheckpointConsensus], nn.Module] | None = None
    ) -> None:
        assert run.train.init_from is not None
        self.file = find_weights(run.train.init_from)
        self._model, self._run = model, run
        # With LoRA, load only the adapter. The run never saves the base weights, so changes to them would be lost.
        is_adapter = self.file.name == ADAPTER_FILE or isinstance(run.model, PretrainedConfig)
        self._only_adapter = has_adapter(model) and is_adapter
        self._model_state: dict[str, Any] = (
            adapter_state(model) if self._only_adapter else model.state_dict(keep_vars=True)
        )
        self._notes = []
        if self.file.is_dir():
            consensus = CheckpointConsensus.of_run(RunDirectory(self.file.parent))
            self._notes.append(consensus.describe())
            if consensus.needs_initial_model and rebuild is not None:
                source = rebuild(consensus)
                only_adapter = self._only_adapter and has_adapter(source)
                state: Mapping[str, Any] = adapter_state(source) if only_adapter else source.state_dict()
            else:
                state = consensus.state_dict(model)
        else:
            state = _read_state_dict(self.file, model)
        self._source_state = _strip_wrapper_prefix(state, self._model_state)
        if not has_adapter(model):
            self._source_state = convert_state_dict("train.init_from", self.file, self._source_state, model)
        self._matching_state = {
            name: value
            for name, value in self._source_state.items()
            if name in self._model_state and _shape(value) == _shape(self._model_state[name])
        }
        if not any(
            self._only_adapter or isinstance(self._model_state[name], nn.Parameter) for name in self._matching_state
        ):
            hint = "; with model.lora, give the base model as model.path" if self._only_adapter else ""
            raise UserError(
                f"train.init_from: got {self.file} with {_format_example_keys(self._source_state)}, expected the"
                f" parameter names and shapes of this model, such as {_format_example_keys(self._model_state)}{hint}"
            )

    def load(self) -> None:
        if self._only_adapter:
            load_adapter(self._model, self._model_state | self._matching_state)
        else:
            self._model.load_state_dict(self._matching_state, strict=False)
        for difference in (*self._notes, *self._describe_skipped_tensors()):
            _log.info("train.init_from: %s", difference)

    def describe(self, encoding: Encoding | None) -> list[str]:
        """Return messages that list skipped tensors, and any class or preprocessing changes since the source run."""
        differences = list(self._describe_skipped_tensors())
        if len(differences) > _MAX_LISTED_TENSORS:
            differences[_MAX_LISTED_TENSORS:] = [
                f"the workers' logs list {len(differences) - _MAX_LISTED_TENSORS:,} more tensors"
            ]
        if encoding is not None and (source_encoding := _stored_encoding(self.file)) is not None:
            if self._run.train.keep_encoding == "auto":
                self._check_numbering(source_encoding, encoding)
            differences += _encoding_changes(source_encoding, encoding)
        num_loaded = len(self._model_state) - len(self._unloaded_keys())
        return [
            f"train.init_from: loading {num_loaded:,} of {len(self._model_state):,} tensors from {self.file}",
            *(f"warning: train.init_from: {difference}" for difference in (*self._notes, *differences)),
        ]

    def _check_numbering(self, source: Encoding, new: Encoding) -> None:
        """Stop if a layer keeps its shape, and so is loaded, while a class or feature in it has moved."""
        for noun, before, now in (
            ("class", source.class_names, new.class_names),
            ("feature", source.preprocessing.feature_names, new.preprocessing.feature_names),
        ):
            new_indices = {name: index for index, name in enumerate(now)}
            pairs = zip(before, now, strict=True) if len(before) == len(now) else ()
            if moved := next((old for old, other in pairs if old != other and old in new_indices), None):
                Checks(self._run.run.allow).fail(
                    "renumbered_encoding",
                    f"train.init_from: got the {noun} {moved!r} at index {new_indices[moved]}, expected"
                    f" {before.index(moved)} as in {self.file}, so it would get the weights of another {noun}; give"
                    " the data the earlier names and order, or remove that layer from the weights",
                )

    def _unloaded_keys(self) -> list[str]:
        # Compare tensors by identity, because files often store tied weights under only one of their names.
        loaded_ids = {
            id(self._model_state[name]) for name in self._matching_state if isinstance(self._model_state[name], Tensor)
        }
        return [
            name
            for name, value in self._model_state.items()
            if name not in self._matching_state and id(value) not in loaded_ids
        ]

    def _describe_skipped_tensors(self) -> Iterator[str]:
        for name in self._unloaded_keys():
            model_value = self._model_state[name]
            reason = "it is not in the file"
            if name in self._source_state:
                reason = f"its shape is {_shape(model_value)}, but {_shape(self._source_state[name])} in the file"
            is_frozen = isinstance(model_value, nn.Parameter) and not model_value.requires_grad
            yield f"{name} is {'frozen but ' if is_frozen else ''}not loaded: {reason}"
        for name in self._source_state:
            if name not in self._model_state:
                yield f"{name} is not loaded: it is not in the model"


def read_source_run_config(file: Path) -> dict[str, Any]:
    """Return the config of the run that saved a weights file, or {} if the file is not in a run directory."""
    directory = RunDirectory(file.parent if file.is_dir() else file.absolute().parent.parent)
    return directory.read_config() if directory.resolved.is_file() else {}


def load_source_encoding(run: RunConfig) -> Encoding:
    """Return the classes and preprocessing saved with the weights in `train.init_from`, for reuse on new data.

    Raises:
        UserError: the weights file lacks this information, or a data option conflicts with it.
    """
    source = run.train.init_from
    file = None if source is None else find_weights(source)
    encoding = None if file is None else _stored_encoding(file)
    if file is None or encoding is None:
        raise UserError(
            f"train.keep_encoding: got train.init_from={source or 'null'}, expected a run of gosgd train that has"
            " stored its encoding; set train.init_from to such a run, or remove train.keep_encoding"
        )
    source_options = read_source_run_config(file).get("data") or {}
    fitted_options = type(run.data).model_fields.keys() & set(FITTED_OPTIONS)
    for option, value in run.data.model_dump(mode="json", include=fitted_options).items():
        if value != source_options.get(option, value):
            raise UserError(
                f"train.keep_encoding: got data.{option}={json.dumps(value)}, expected"
                f" {json.dumps(source_options[option])} as in {source}; use that value, or remove train.keep_encoding"
            )
    if (table := encoding.preprocessing.table) is None:
        return encoding
    table = table.model_copy(update={"allows_new_categories": True})
    return encoding.model_copy(update={"preprocessing": encoding.preprocessing.model_copy(update={"table": table})})


def _stored_encoding(file: Path) -> Encoding | None:
    if file.is_dir():
        return stored_encoding(RunDirectory(file.parent))
    return read_model_inputs(file) if file.suffix == ".safetensors" else None


def _encoding_changes(source_encoding: Encoding, new_encoding: Encoding) -> Iterator[str]:
    can_keep_encoding = source_encoding.task == new_encoding.task and set(new_encoding.class_names_or_indices()) <= set(
        source_encoding.class_names_or_indices()
    )
    hint = "; set train.keep_encoding=true to reuse that run's encoding" if can_keep_encoding else ""
    if difference := source_encoding.difference(new_encoding):
        yield f"{difference} as in that run, so their weights have to be learned again{hint}"
        return
    old, new = source_encoding.preprocessing, new_encoding.preprocessing
    if (old.mean, old.std) != (new.mean, new.std):
        yield f"the input normalization was recomputed, and differs from the one these weights were trained with{hint}"
    if old.target_scale and new.target_scale and old.target_scale != new.target_scale:
        verb = "may differ" if new.target_scale.of_one_shard else "differs"
        yield f"the target normalization was recomputed, and {verb} from the one in that run{hint}"


def find_weights(source: str) -> Path:
    """Resolve `train.init_from` to a weights file or an unfinished run's `checkpoints/`, or raise `UserError`."""
    path = Path(os.path.expanduser(source))  # noqa: PTH111 (Path.expanduser raises for an unknown user)
    directory = RunDirectory(path)
    if directory.resolved.is_file():
        directory.check_version()
        if checkpoints_replace_final_model(directory):
            return directory.checkpoints
        path = weights_file(directory.final)
    elif path.is_dir():
        is_split = (path / _SHARD_INDEX_FILE).is_file() and not weights_file(path).is_file()
        path = path / _SHARD_INDEX_FILE if is_split else weights_file(path)
    if not path.is_file():
        raise UserError(
            f"train.init_from: got {path}, which does not exist; expected a trained run, its folder best/, or a"
            " weights file. If you are resuming a run that has checkpoints and no frozen weights, set"
            " train.init_from=null"
        )
    return path


def _read_state_dict(file: Path, model: nn.Module) -> Mapping[str, Any]:
    try:
        if file.suffix == ".safetensors":
            state: Any = load_file(file)
        elif file.name == _SHARD_INDEX_FILE:
            shard_files = sorted(set(json.loads(file.read_text())["weight_map"].values()))
            state = {name: tensor for shard in shard_files for name, tensor in load_file(file.with_name(shard)).items()}
        else:
            state = torch.load(file, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(file))
    except Exception as error:  # unpickling a file in another format can raise almost any exception
        is_pickled_code = "Unsupported global" in str(error)
        reason = "it contains pickled objects" if is_pickled_code else clip(one_line(str(error)).split(". ")[0], 200)
        raise UserError(
            f"train.init_from: got {file}, which cannot be read ({reason or type(error).__name__}), expected a"
            " .safetensors file or the result of torch.save(model.state_dict(), path)"
        ) from None
    if not isinstance(state, Mapping):
        raise UserError(f"train.init_from: got {file} with a {type(state).__name__}, expected a state dict")
    if file.name == WEIGHTS_FILE and file.with_name(EXTRA_STATE_FILE).is_file():
        with file.with_name(EXTRA_STATE_FILE).open("rb") as extra_state_file:
            return {**state, **load_extra_state(extra_state_file, model)}
    return next((state[key] for key in _STATE_DICT_KEYS if isinstance(state.get(key), Mapping)), state)


def _strip_wrapper_prefix(state: Mapping[str, Any], model_state: Mapping[str, Any]) -> dict[str, Any]:
    candidates = [
        rename_for(model_state, {str(name).removeprefix(prefix): value for name, value in state.items()})
        for prefix in _WRAPPER_PREFIXES
    ]
    return max(candidates, key=lambda candidate: len(candidate.keys() & model_state.keys()))


def _shape(value: Any) -> list[int] | None:
    return list(value.shape) if isinstance(value, Tensor) else None


def _format_example_keys(state: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} {_shape(state[name]) or ''}".strip() for name in list(state)[:2]) or "no tensors"
