"""Tasks define how a model is called on a batch, and its loss and metrics."""

from gosgd.configs.component_registry import Custom
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import get_targets
from gosgd.trainers.tasks.base import TASKS, Task, TaskConfig
from gosgd.trainers.tasks.classification import Classification
from gosgd.trainers.tasks.language_model import LanguageModel
from gosgd.trainers.tasks.regression import Regression
from gosgd.utils.errors import UserError

__all__ = ["TASKS", "Classification", "LanguageModel", "Regression", "Task", "build"]


def build(config: TaskConfig | Custom | None, data: Data) -> Task:
    """Build the task of a run.

    Args:
        config: options of a registered or custom task; None selects the default task of the data.

    Raises:
        UserError: the task does not fit the data, or a custom task cannot be imported or called.
    """
    if isinstance(config, Custom):
        task = TASKS.create(config, data=data)
        if not isinstance(task, Task):
            raise UserError(
                f"task {config.path!r} is a {type(task).__name__}, expected a subclass of gosgd.trainers.tasks.Task"
            )
        if data.preprocessing.target_scale is not None and not isinstance(task, Regression):
            raise UserError(
                f"task: got {config.path!r}, but the model was trained for regression; use the same task as in training"
            )
        return task
    name = config.name if config else data.task
    if name is None:
        targets = get_targets(data.example())
        raise UserError(
            f"got targets of type {str(targets.dtype).removeprefix('torch.')} and shape {list(targets.shape[1:])} for"
            " a sample, expected one integer class per sample; for continuous targets set task.name=regression, and"
            " for others set a custom task in the section `task`"
        )
    return TASKS.get(name)(config or TASKS.config(name)(), data)
