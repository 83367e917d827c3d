"""`gosgd train` in a job that hosts join: the configuration of the job, with the settings of one host."""

from __future__ import annotations

import dataclasses
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gosgd.configs import LoadedConfig
from gosgd.configs.loader import flatten
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.config_on_resume import assignment
from gosgd.launch.jobs.file_digests import PATH_KEY
from gosgd.launch.jobs.join_handshake import JobDescription
from gosgd.launch.jobs.load_config import read, run_folder
from gosgd.launch.jobs.yaml_plan import YamlPlan, make_plan
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

HOST_SETTINGS = (
    "data.batch_size",
    "data.eval_batch_size",
    "data.loader_workers",
    "data.download",
    "train.grad_accum_steps",
    "train.replicate",
    "train.threads",
    "train.compile",
    "train.cudnn_benchmark",
    "exchange.memory",
    "run.dir",
    "run.device",
    "run.workers_per_device",
    "run.restarts",
    "run.grace_s",
    "run.log_every",
    "run.tensorboard",
    "run.loggers",
)
"""Keys that concern only one host, besides paths."""


def plan_with_host_settings(
    job: JobDescription, overrides: Sequence[str], workers: int, whole: RunConfig | None
) -> YamlPlan:
    """Check a running job with the settings of this host.

    Args:
        whole: the configuration of this host, if it has one, as with `--listen`. It replaces the overrides.

    Raises:
        UserError: a setting concerns the whole job, or the model or the data of this host are not those of the job.
    """
    with tempfile.TemporaryDirectory() as folder:
        file = str(Path(folder, "job.yaml"))
        Path(file).write_text(job.description)
        try:
            of_job = read(file, []).config
            overrides = overrides if whole is None else _as_overrides(whole, of_job)
            own = read(file, overrides).config
            _refuse_settings_of_job(_differences(own, of_job), of_job)
            loaded = read(file, [*overrides, *_same_samples_per_step(own, of_job, job)])
            plan = _plan_in_own_directory(loaded, job, workers)
        except UserError as error:  # the user knows nothing of this file
            raise UserError(re.sub(rf"{re.escape(file)}(:\d+)?", "the job", str(error))) from None
    if plan.parameters != job.parameters:
        raise UserError(
            f"got a model with {plan.parameters:,} parameters on this host and {job.parameters:,} in the job,"
            " expected the same model and data on every host"
        )
    if plan.samples != job.samples or plan.steps != job.steps:
        raise UserError(
            f"got {plan.steps:,} steps of {plan.samples:,} samples on this host and {job.steps:,} of"
            f" {job.samples:,} in the job, expected the same data on every host"
        )
    return plan


def _as_overrides(own: RunConfig, of_job: RunConfig) -> list[str]:
    differences = _differences(own, of_job)
    differences.pop("run.workers", None)
    _refuse_settings_of_job(differences, of_job)
    return [assignment(key, value) for key, value in differences.items()]


def _values(run: RunConfig) -> dict[str, Any]:
    return flatten(run.model_dump(mode="json"))


def _differences(own: RunConfig, of_job: RunConfig) -> dict[str, Any]:
    """Return the values of this host for the keys in which it differs from the job."""
    here, there = _values(own), _values(of_job)
    return {key: here.get(key) for key in here | there if here.get(key) != there.get(key)}


def _refuse_settings_of_job(differences: dict[str, Any], of_job: RunConfig) -> None:
    for key, value in differences.items():
        if key not in HOST_SETTINGS and not PATH_KEY.fullmatch(key):
            raise UserError(
                f"{key}: got {value!r} on this host and {_values(of_job).get(key)!r} in the running job, expected the"
                " same; a joining host may override only per-host settings, such as paths, data.batch_size,"
                " train.replicate, train.threads, run.dir, run.device and logging"
            )


def _same_samples_per_step(own: RunConfig, of_job: RunConfig, job: JobDescription) -> list[str]:
    """Return the overrides with which a host that has another batch size makes the steps of the job."""
    batch_size = _values(own).get("data.batch_size")
    if batch_size == _values(of_job).get("data.batch_size"):
        if own.train.grad_accum_steps != of_job.train.grad_accum_steps:
            raise UserError(
                f"train.grad_accum_steps cannot be set to {own.train.grad_accum_steps} when joining: it is computed"
                f" from the job's {job.samples} samples per step; set data.batch_size instead"
            )
        return []
    if not batch_size or job.samples % batch_size:
        raise UserError(
            f"data.batch_size: got {batch_size}, expected a divisor of the job's {job.samples} samples per step"
        )
    overrides = [assignment("train.grad_accum_steps", job.samples // batch_size)]
    if own.train.epochs is not None:  # smaller batches leave fewer samples of an epoch out, so it may have more steps
        overrides += [assignment("train.epochs", None), assignment("train.steps", job.steps)]
    return overrides


def _plan_in_own_directory(loaded: LoadedConfig[RunConfig], job: JobDescription, workers: int) -> YamlPlan:
    """Check the job on this host. Its run directory must be new, or that of an earlier part in the same run."""
    directory = RunDirectory(run_folder(loaded, NOT_RESUMED))
    returns = job.has_used(directory)
    if not returns and directory.path.is_dir() and any(directory.path.iterdir()):
        raise UserError(
            f"run.dir: got {directory.path}, which is not empty and does not belong to this job; expected a new"
            " directory (run.dir=...)"
        )
    encoding = None if job.encoding is None else Encoding.from_json(job.encoding)
    plan = make_plan(loaded, "auto" if returns else NOT_RESUMED, workers=workers, here=workers, encoding=encoding)
    return dataclasses.replace(plan, resume=False)
