"""Derives the job of the trials from the real job, and gives the real job the settings of the winner."""

import dataclasses
from collections.abc import Sequence

from gosgd.configs.loader import LoadedConfig, validate, with_values
from gosgd.configs.overrides import apply_override
from gosgd.launch.experiments.compare.planner import FIRST_COMPRESSED_STEP, Planner, warmup_steps
from gosgd.launch.experiments.compare.real_model import RealModel, build_real_model
from gosgd.launch.experiments.compare.rows import LATE_POWERSGD, Row, duration_settings
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.launch.experiments.sweep.evaluations import steps_from_epochs
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_COMPARED_KEYS = ("exchange", "simulate", "run.workers", "run.nodes", "train.replicate", "train.orthogonalize", "name")
_SMALLEST_SIZE = 1000
_STAND_IN_FACTOR = 2
"""A job stands in for another if `model_size` is this many times its model's. A rounded size of its own is closer."""


def shrink(job: LoadedConfig[RunConfig], overrides: Sequence[str]) -> LoadedConfig[RunConfig]:
    """Apply `--shrink`. With fewer steps, a built-in schedule shrinks in proportion, unless `overrides` set it."""

    def overridden(loaded: LoadedConfig[RunConfig]) -> LoadedConfig[RunConfig]:
        document = loaded.document.copy()
        for key in ("steps", "epochs"):  # one replaces the other only if that comes from a file
            document.set_location(("train", key), str(job.path))
        for override in overrides:
            apply_override(document, override, RunConfig)
        return validate(loaded.path, loaded.text, document, RunConfig)

    if not overrides:
        return job
    trial = overridden(job)
    for key in _COMPARED_KEYS:
        if _value(trial.config, key) != _value(job.config, key):
            raise UserError(
                f"--shrink: got a change of {key}, expected keys such as the model's size or train.steps, because the"
                " trials have the real job's cluster and methods; put it before --shrink to change the real job"
            )
    steps = trial.config.train.steps
    if job.config.train.steps and (steps or job.config.loop is None):
        return overridden(with_values(job, duration_settings(job.config, steps or steps_from_epochs(trial))))
    return trial


def _value(run: RunConfig, key: str) -> object:
    section, _, name = key.partition(".")
    return getattr(getattr(run, section), name) if name else getattr(run, section)


@dataclasses.dataclass(frozen=True)
class RealJob:
    """The job that the user would train. `model` is None without `--shrink`, or if it cannot be built."""

    job: LoadedConfig[RunConfig]
    is_shrunken: bool
    model: RealModel | None = None

    @classmethod
    def inspect(cls, job: LoadedConfig[RunConfig], is_shrunken: bool, fork_server: ForkServer) -> RealJob:
        """Find the real model's shapes. Raises `UserError` if neither they nor its size can be known."""
        assert job.config.simulate is not None
        try:
            return cls(job, is_shrunken, build_real_model(job.config, fork_server) if is_shrunken else None)
        except UserError as error:
            if job.config.simulate.model_bytes:
                return cls(job, is_shrunken)
            raise UserError(
                f"--shrink: the real model cannot be built on the meta device: {error}; add --model-size with the size"
                " of its trainable weights, such as 500MB"
            ) from None

    @property
    def steps(self) -> int | None:
        return self.model and self.model.steps

    @property
    def timed_model(self) -> RealModel | None:
        """The model whose shapes the trials are timed for, unless that is their own or only its size is known."""
        return None if self.is_stand_in(0) else self.model

    def trial(self, overrides: Sequence[str]) -> LoadedConfig[RunConfig]:
        """Return the job of the trials, with the real model's size and shapes."""
        job = self.job
        if self.steps and job.config.loop is None:  # a built-in schedule counts steps, also in a job with epochs
            job = with_values(job, {"train.epochs": None, "train.steps": self.steps})
        trial = shrink(job, overrides)
        assert trial.config.simulate is not None
        if (model := self.timed_model) is None:
            return trial
        nbytes = max(_SMALLEST_SIZE, model.nbytes + model.bytes_of(model.untrained))
        size = trial.config.simulate.model_size or f"{nbytes}B"
        return with_values(trial, {"simulate.model_size": size, "simulate.model_shapes": model.shapes})

    def is_stand_in(self, trained_bytes: int) -> bool:
        """Return whether the job is timed as a much larger model than it has, even without `--shrink`."""
        assert self.job.config.simulate is not None
        if self.is_shrunken and self.model is None:
            return False
        own_bytes = self.model.nbytes if self.model else trained_bytes
        return (self.job.config.simulate.model_bytes or 0) > _STAND_IN_FACTOR * own_bytes

    def settings(self, row: Row, planner: Planner) -> Settings:
        """Return what the real job needs to train as a row does, on the compared cluster."""
        real, trial = self.job.config, planner.job.config
        settings = {key: value for key, value in row.settings.items() if not key.startswith("simulate.")}
        for key in {"data.batch_size", "train.grad_accum_steps"} & settings.keys():  # a row multiplies these
            settings[key] = settings[key] * _value(real, key) // _value(trial, key)
        if row.powersgd:
            compress = row.powersgd | {"rank": planner.real_rank(row.powersgd["rank"])}
            if row.method == LATE_POWERSGD:
                compress["start_step"] = max(FIRST_COMPRESSED_STEP, warmup_steps(real, planner.real_steps))
            elif "start_step" in compress:
                compress["start_step"] = real.exchange.hook_options().start_step
            settings["exchange"] = settings["exchange"] | {"compress": compress}
        nodes = 1 if row.is_alone else planner.cluster.hosts
        layout = {"run.workers": settings.pop("run.workers", real.run.workers), "run.nodes": nodes}
        return settings | planner.optimizer_settings | layout
