"""Finds the tensor shapes of the real job's model, without memory for its weights.

A process of its own builds the model, because a loop may do anything before its first step. Its arguments are the
job's file and the file for the answer.
"""

import contextlib
import gc
import json
import math
import os
import signal
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from gosgd.configs.loader import LoadedConfig, dump
from gosgd.configs.secret_store import write_config
from gosgd.configs.user_components import import_object
from gosgd.gossip.simulation.options import count_shapes
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain.planned_model import PlannedModel, plan_model
from gosgd.launch.experiments.sweep.evaluations import steps_from_epochs
from gosgd.launch.jobs.leading_imports import shared_libraries
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.prediction.placeholder_weights import placeholder_weights
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl, restore_python_path
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.fork_server import ForkServer, ProcessSpec
from gosgd.regularizers import Regularizer
from gosgd.trainers.config import RunConfig
from gosgd.trainers.loop.batches import LoopBatches
from gosgd.trainers.loop.optimizers import untrained_modules
from gosgd.trainers.loop.worker import Worker
from gosgd.trainers.run_files.run_directory import read_json_object
from gosgd.trainers.solo import solo_context
from gosgd.utils.errors import UserError, one_line
from gosgd.utils.safeguard import describe_error
from gosgd.utils.secret_options import mask_remembered


class RealModel(NamedTuple):
    """The shapes of the exchanged tensors, as for `placeholder_weights`, and the job's steps if they are known."""

    trained: list[list[int]]
    buffers: list[list[int]]
    untrained: list[list[int]]
    dtype: str
    steps: int | None
    loader_workers: int = 0  # of each process of a loop

    def weights(self) -> FlatParameters:
        return placeholder_weights(self.trained, self.buffers, self.untrained, getattr(torch, self.dtype))

    def bytes_of(self, shapes: list[list[int]]) -> int:
        return int(sum(map(math.prod, shapes)) * getattr(torch, self.dtype).itemsize)

    @property
    def nbytes(self) -> int:
        """The size of the model itself, which DDP exchanges."""
        return self.bytes_of(self.trained + self.buffers)

    @property
    def shapes(self) -> dict[str, int]:
        """The value of `simulate.model_shapes`."""
        return count_shapes(self.weights().parameters)


def plan_loop(job: RunConfig) -> PlannedModel:
    """Return the weights that a loop exchanges, for `gosgd explain`."""
    with ForkServer() as fork_server:
        try:
            return PlannedModel(build_real_model(job, fork_server).weights())
        except UserError as error:
            return PlannedModel(error=f"the loop's model cannot be built on the meta device: {error}")


def count_loader_workers(job: RunConfig) -> tuple[int, str]:
    """Return the `DataLoader` workers of each process of a loop, and the error at which the search has ended early."""
    with ForkServer() as fork_server:
        answer = _ask_process(job, fork_server)
    return answer.get("loader_workers", 0), answer.get("error", "")


def build_real_model(job: RunConfig, fork_server: ForkServer) -> RealModel:
    """Return the shapes of a job's model. Raises `UserError` with the reason if it cannot be built."""
    answer = _ask_process(job, fork_server)
    if "error" in answer:
        raise UserError(answer["error"])
    return RealModel(**answer)


def _ask_process(job: RunConfig, fork_server: ForkServer) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        job_file, answer_file, log = (Path(folder, name) for name in ("job.yaml", "answer.json", "log"))
        write_config(job_file, dump(job, concealed=True))
        fork_server.libraries = shared_libraries(job)  # which the trials then need not import again
        pid = fork_server.start(ProcessSpec("gosgd-model", __name__, [str(job_file), str(answer_file)], {}, log, log))
        try:
            status = os.waitpid(pid, 0)[1]
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # also the DataLoader workers that a loop has started
        answer = read_json_object(answer_file)
    return answer or {"error": f"its process {describe_exit(os.waitstatus_to_exitcode(status))}"}


class _StayOnMetaDevice(TorchFunctionMode):
    """Lets `model.to(worker.device)` change only the dtype of parameters that have no data to copy."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.to, Tensor.cpu) and args[0].is_meta:
            return args[0].to(func(torch.empty(0, dtype=args[0].dtype), *args[1:], **(kwargs or {})).dtype)
        return func(*args, **(kwargs or {}))


def _move_to_meta_device(module: nn.Module, name: str, parameter: nn.Parameter | None) -> nn.Parameter | None:
    """Replace a new parameter before it is initialized. With `torch.device("meta")`, the data would be lost as well.

    Loaded weights stay, because they are mapped from their file, and `from_pretrained` rejects the meta device.
    """
    if parameter is None or parameter.is_meta or getattr(module, name, None) is not None:
        return None
    return nn.Parameter(torch.empty_like(parameter, device="meta"), parameter.requires_grad)


class _FirstStep(BaseException):
    """Leaves the user's function."""


class _WorkerWithoutSteps(Worker):
    attached: tuple[list[nn.Module], list[Any]] | None = None  # the modules and the optimizers

    def attach(self, model: Any, optimizer: Any, **kwargs: Any) -> Any:
        self.attached = tree_leaves(model), tree_leaves(optimizer)
        return model

    def steps(self) -> NoReturn:
        if self.attached is None:
            raise UserError("got worker.steps() first, expected worker.attach before it")
        raise _FirstStep


def _live_loader_workers() -> int:
    """Count while the frames of the user's function exist. Training loaders work together, but not with the others."""
    objects = gc.get_objects()
    training = sum(one.loader.num_workers for one in objects if type(one) is LoopBatches and hasattr(one, "loader"))
    return max([training, *(one.num_workers for one in objects if _is_loader(one))])


def _is_loader(value: object) -> bool:
    # `isinstance` would wake up lazy objects. A loader whose constructor has failed may have no attributes.
    return issubclass(type(value), DataLoader) and hasattr(value, "num_workers")


def _build_loop(run: RunConfig, folder: Path) -> RealModel:
    assert run.loop is not None
    context = solo_context(run, folder, torch.device("cpu"))
    worker = _WorkerWithoutSteps(context)
    try:
        import_object(run.loop.path)(worker, **run.loop.options())
        loader_workers = 0
    except _FirstStep, Exception:  # once the model is known, it no longer matters that it cannot compute
        if worker.attached is None:
            raise
        loader_workers = _live_loader_workers()
    if worker.attached is None:
        raise UserError("the loop's function has returned without worker.attach")
    epoch_steps = context.batches[0].steps_per_epoch if context.batches else None
    modules, optimizers = worker.attached
    models = nn.ModuleList(module for module in modules if not isinstance(module, Regularizer))
    steps = run.train.steps or round((run.train.epochs or 0) * (epoch_steps or 0))
    model = _measure(nn.ModuleList(modules), steps, untrained_modules(models, optimizers).values())
    return model._replace(loader_workers=loader_workers)


def _build(job: LoadedConfig[RunConfig], folder: Path) -> RealModel:
    run = job.config
    hook = register_module_parameter_registration_hook(_move_to_meta_device)  # type: ignore[arg-type]
    with hook, _StayOnMetaDevice():
        if run.loop is not None:
            return _build_loop(run, folder)
        planned = plan_model(run)
    if planned.module is None:
        raise UserError(planned.error)
    return _measure(planned.module, run.train.steps or steps_from_epochs(job))


def _measure(model: nn.Module, steps: int | None, untrained: Iterable[nn.Module] = ()) -> RealModel:
    """List what workers exchange: the unfrozen parameters, in their widest dtype, and the persistent statistics."""
    parameters: list[Tensor] = [one for one in model.parameters() if one.requires_grad]
    persistent = {id(one) for one in model.state_dict(keep_vars=True).values()}
    buffers = [one for one in model.buffers() if one.is_floating_point() and id(one) in persistent]
    untrained_ids = {id(one) for module in untrained for one in (*module.parameters(), *module.buffers())}
    return RealModel(
        [list(one.shape) for one in parameters if id(one) not in untrained_ids],
        [list(one.shape) for one in buffers if id(one) not in untrained_ids],
        [list(one.shape) for one in (*parameters, *buffers) if id(one) in untrained_ids],
        str(max((one.dtype for one in parameters), key=lambda dtype: dtype.itemsize)).removeprefix("torch."),
        steps or None,
    )


def main(arguments: Sequence[str]) -> NoReturn:
    job_file, answer_file = map(Path, arguments)
    restore_python_path()
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    answer: dict[str, Any]
    try:
        answer = _build(read_run_config(str(job_file), []), job_file.parent)._asdict()
    except Exception as error:
        answer = {"error": mask_remembered(one_line(describe_error(error))), "loader_workers": _live_loader_workers()}
    answer_file.write_text(json.dumps(answer))
    os._exit(0)  # without waiting for the user's threads


if __name__ == "__main__":
    main(sys.argv[1:])
