"""Builds a joining host's configuration from the running job's configuration and per-host overrides."""

import dataclasses
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gosgd.configs import LoadedConfig
from gosgd.configs.loader import flatten
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.config_on_resume import format_override
from gosgd.launch.jobs.file_digests import PATH_KEY_REGEX
from gosgd.launch.jobs.join_handshake import JobDescription
from gosgd.launch.jobs.load_config import read_run_config, resolve_run_dir
from gosgd.launch.jobs.yaml_plan import YamlPlan, make_plan
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

PER_HOST_KEYS = (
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
"""Config keys that a host may override when it joins a running job. File paths may always be overridden."""


def plan_with_host_settings(
    job: JobDescription, overrides: Sequence[str], workers: int, whole: RunConfig | None
) -> YamlPlan:
    """Apply this host's settings to a running job's configuration, and validate the result.

    Args:
        whole: a complete local config. If given, its differences from the job's config replace `overrides`.

    Raises:
        UserError: a job-wide setting is overridden, or this host's model or data differ from the job's.
    """
    with tempfile.TemporaryDirectory() as folder:
        config_path = str(Path(folder, "job.yaml"))
        Path(config_path).write_text(job.description, "utf-8")
        try:
            job_config = read_run_config(config_path, []).config
            overrides = overrides if whole is None else _as_overrides(whole, job_config)
            local_config = read_run_config(config_path, overrides).config
            _reject_job_wide_overrides(_config_diff(local_config, job_config), job_config)
            loaded = read_run_config(config_path, [*overrides, *_grad_accum_overrides(local_config, job_config, job)])
            plan = _plan_in_local_directory(loaded, job, workers)
        except UserError as error:  # hide the temporary file's path from the error message
            raise UserError(re.sub(rf"{re.escape(config_path)}(:\d+)?", "the job", str(error))) from None
    plan.local_files().check_same_code(job.files, Checks(plan.run.run.allow))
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


def _as_overrides(local_config: RunConfig, job_config: RunConfig) -> list[str]:
    differences = _config_diff(local_config, job_config)
    differences.pop("run.workers", None)
    _reject_job_wide_overrides(differences, job_config)
    return [format_override(key, value) for key, value in differences.items()]


def _flatten_config(run: RunConfig) -> dict[str, Any]:
    return flatten(run.model_dump(mode="json"))


def _config_diff(local_config: RunConfig, job_config: RunConfig) -> dict[str, Any]:
    """Return the local config values that differ from the running job's, by dotted key."""
    local_values, job_values = _flatten_config(local_config), _flatten_config(job_config)
    return {
        key: local_values.get(key) for key in local_values | job_values if local_values.get(key) != job_values.get(key)
    }


def _reject_job_wide_overrides(differences: dict[str, Any], job_config: RunConfig) -> None:
    for key, value in differences.items():
        if key not in PER_HOST_KEYS and not PATH_KEY_REGEX.fullmatch(key):
            raise UserError(
                f"{key}: got {value!r} on this host and {_flatten_config(job_config).get(key)!r} in the running job,"
                " expected the same; a joining host may override only per-host settings, such as paths,"
                " data.batch_size, train.replicate, train.threads, run.dir, run.device and logging"
            )


def _grad_accum_overrides(config: RunConfig, job_config: RunConfig, job: JobDescription) -> list[str]:
    """If this host uses a different batch size, return gradient accumulation overrides that keep the effective size."""
    batch_size = _flatten_config(config).get("data.batch_size")
    if batch_size == _flatten_config(job_config).get("data.batch_size"):
        if config.train.grad_accum_steps != job_config.train.grad_accum_steps:
            raise UserError(
                f"train.grad_accum_steps cannot be set to {config.train.grad_accum_steps} when joining: it is computed"
                f" from the job's {job.samples} samples per step; set data.batch_size instead"
            )
        return []
    if not batch_size or job.samples % batch_size:
        raise UserError(
            f"data.batch_size: got {batch_size}, expected a divisor of the job's {job.samples} samples per step"
        )
    overrides = [format_override("train.grad_accum_steps", job.samples // batch_size)]
    if config.train.epochs is not None:  # keep the job's step count, since epoch length depends on batch size
        overrides += [format_override("train.epochs", None), format_override("train.steps", job.steps)]
    return overrides


def _plan_in_local_directory(loaded: LoadedConfig[RunConfig], job: JobDescription, workers: int) -> YamlPlan:
    """Build a joining host's launch plan. Its output directory must be empty, or left over from the same run."""
    directory = RunDirectory(resolve_run_dir(loaded, NOT_RESUMED))
    is_rejoining = job.owns_directory(directory)
    if not is_rejoining and directory.path.is_dir() and any(directory.path.iterdir()):
        raise UserError(
            f"run.dir: got {directory.path}, which is not empty and does not belong to this job; expected a new"
            " directory (run.dir=...)"
        )
    encoding = None if job.encoding is None else Encoding.from_json(job.encoding)
    plan = make_plan(
        loaded, "auto" if is_rejoining else NOT_RESUMED, workers=workers, local_world_size=workers, encoding=encoding
    )
    return dataclasses.replace(plan, resume=False)
