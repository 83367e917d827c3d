"""Reads and replaces a run's best-scoring model. Weights and metrics share a file, so that they update atomically."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel
from safetensors import SafetensorError, safe_open

from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.utils.atomic_files import make_private_dir
from gosgd.utils.errors import UserError, one_line

_METADATA_KEY = "gosgd_best"


class SelectionCriterion(BaseModel):
    """The metric by which models are compared, and the samples on which it is measured."""

    metric: str
    mode: Literal["min", "max"]
    held_out: str  # name of the evaluation split: "test" or "validation"
    held_out_size: int | None
    eval_samples: int | None
    held_out_digest: str | None = None  # hash of the evaluation data; may be None in runs from older releases


class BestModelRecord(BaseModel):
    """The step and evaluation metrics of a run's best-scoring model, and the criterion that selected it."""

    step: int
    metrics: dict[str, float]
    criterion: SelectionCriterion

    def is_beaten_by(self, value: float | None) -> bool:
        """Return whether `value` strictly improves the monitored metric. NaN and None never count as improvements."""
        best_value = self.metrics[self.criterion.metric]
        return value is not None and (value < best_value if self.criterion.mode == "min" else value > best_value)

    def metadata(self) -> Mapping[str, str]:
        """Serialize this result as safetensors metadata."""
        return {_METADATA_KEY: json.dumps(self.model_dump())}

    def summary_entry(self) -> dict[str, Any]:
        """Return the `best` entry of the run summary."""
        return {"step": self.step, **self.criterion.model_dump(), "metrics": self.metrics}


def read_best_model(folder: Path) -> BestModelRecord | None:
    """Read the best model's metrics from `folder`. Return None if there is no model; raise `UserError` if damaged."""
    weights_path = weights_file(folder)
    try:
        with safe_open(weights_path, "numpy") as file:
            return BestModelRecord.model_validate(json.loads((file.metadata() or {})[_METADATA_KEY]))
    except FileNotFoundError:
        return None
    except (SafetensorError, KeyError, ValueError) as error:
        raise UserError(
            f"{weights_path}: the file is damaged ({one_line(str(error))}); copy it again, or delete {folder}"
        ) from error


def replace_best_model(temp_folder: Path, folder: Path) -> None:
    """Move the model files in `temp_folder` to `folder`, weights last, as their presence marks a complete model."""
    weights_path = weights_file(temp_folder)
    for file in [*(path for path in temp_folder.rglob("*") if path.is_file() and path != weights_path), weights_path]:
        destination = folder / file.relative_to(temp_folder)
        make_private_dir(destination.parent)
        file.replace(destination)
