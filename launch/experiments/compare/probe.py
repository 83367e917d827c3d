"""Tries a job in short runs, because only they show a loop's model, batch size, schedule and metrics."""

import math
from typing import NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor

from gosgd.configs.loader import LoadedConfig, flatten, with_values
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.errors import RunFailedError
from gosgd.launch.experiments.compare.grid import Grid
from gosgd.launch.experiments.compare.planner import JobTraits, Planner, one_gpu_settings
from gosgd.launch.experiments.compare.real_job import RealJob
from gosgd.launch.experiments.compare.rows import NO_COMMUNICATION, ONE_GPU, duration_settings
from gosgd.launch.experiments.compare.schedules import RateCurve
from gosgd.launch.experiments.compare.study import Outcome, Study
from gosgd.launch.experiments.explain.recommendation import describe, one_worker_per_host
from gosgd.launch.experiments.sweep.combinations import Settings, takes_held_out
from gosgd.launch.experiments.sweep.evaluations import steps_from_epochs
from gosgd.launch.experiments.sweep.tuning import Metric, ranking_metric
from gosgd.launch.jobs.load_config import custom_components
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.launch.jobs.prediction.placeholder_weights import placeholder_weights, trained_part
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.learning_rate_schedule import ConstantConfig, CosineConfig, MultistepConfig
from gosgd.utils.errors import UserError

_STEPS, _LOOP_STEPS = 20, 10
_MERGED = "one worker per node"
_CURVE_POINTS = 1000
_FEWEST_POOLED_GPUS = 8
"""With fewer GPUs, checking whether one process can stand in for several of a loop costs more than it saves."""
_ROUNDING = 0.01
"""Two runs are equal if their weights are this much closer to each other than to those of half the batch size."""
_NO_TEST_SCORE = {"run.eval_test": False}
_UNSTRETCHED = {"train.schedule_steps": None, "train.epoch_steps": None}


class JobProbe(NamedTuple):
    """The planner of a job's rows, their metric, its value before training, and the assumptions that were needed.

    Attributes:
        split: the settings with which rows are evaluated on validation data, and then tested.
        why_no_validation: why the job has no validation data, or "" if it has.
        rates: a loop's learning rates in a run with all its steps.
    """

    planner: Planner
    metric: Metric
    initial_score: float | None
    notes: list[str]
    split: Settings
    why_no_validation: str
    rates: RateCurve | None


def probe(study: Study, real: RealJob, grid: Grid, is_earlier: bool) -> JobProbe:
    """Try the study's job without communication. A comparison that `is_earlier` keeps the rules of its release."""
    return _Prober(study, real, is_earlier).run(grid)


def global_batch(outcome: Outcome) -> int:
    """Return the samples of all workers in a step, or 0 if they are unknown."""
    environment = outcome.entries[0].run.directory.read_environment() if outcome.entries else {}
    return int(environment.get("workers", 0) * (environment.get("samples_per_step") or 0))


class _Prober:
    def __init__(self, study: Study, real: RealJob, is_earlier: bool) -> None:
        self._study, self._real, self._is_earlier = study, real, is_earlier
        self._run = run = study.job.config
        self._gpus = run.run.workers * run.train.replicate
        assert real.job.config.simulate is not None
        self._given_bytes = real.job.config.simulate.model_bytes
        self._solo = one_gpu_settings(run)
        self._notes: list[str] = []
        self._why_no_validation = ""
        if is_earlier:
            self._why_no_validation = "an earlier release has begun this comparison; repeat it with a new --out"
        elif run.loop is not None and not takes_held_out(run.loop.path):
            self._why_no_validation = (
                'the loop has no validation split; give it an argument held_out="test", and evaluate on the split that'
                " it names"
            )
        else:
            study.split = {f"{'loop' if run.loop else 'data'}.held_out": "validation", "run.eval_test": True}
        steps = min(_STEPS, run.train.steps or _STEPS)
        if run.loop is not None:  # shorter than the job, so that a schedule of a fixed length shows
            steps = max(1, min(_LOOP_STEPS, steps // 2))
        self._short = duration_settings(run, steps) | {"train.epochs": None, "exchange": {"method": "none"}}
        self._short |= {"run.eval_every": _STEPS, "run.eval_at_start": True, "run.loggers": []}
        if run.loop is not None and (epochs := run.train.epochs or real.job.config.train.epochs):
            # A loop may divide by its number of epochs. Their real length is not known before the first trial.
            self._short |= {"train.schedule_steps": math.ceil(epochs * _LOOP_STEPS), "train.epoch_steps": _LOOP_STEPS}

    def run(self, grid: Grid) -> JobProbe:
        run, layout = self._run, _merged_layout(self._run)
        main, solo, layout = self._try_loop(layout) if run.loop else (self._try_built_in(), Outcome(), layout)
        if main.problem:
            error = RunFailedError if main.has_failed else UserError
            raise error(f"a trial of {self._short['train.steps']} steps {main.problem}")
        self._check_samples(grid, solo)
        result = main.runs[0]
        metric = ranking_metric(result, run)
        if metric is None or result.figures.get(metric.name) is None:
            raise UserError(
                f"got the held-out metrics [{', '.join(result.figures)}], expected loss or accuracy to rank the"
                ' methods; add worker.attach(..., evaluate=lambda model: {"loss": ...}), or name another one in'
                " train.monitor"
            )
        metric = metric._replace(is_tested=metric.name in result.test_metrics)
        split = self._study.split | (_NO_TEST_SCORE if self._study.split and not metric.is_tested else {})
        flat, has_batch_norm = _read_weights(main)
        job = self._with_untrained_weights(self._in_steps(main), flat)
        traits = JobTraits(layout, self._solo_slowdown(main, solo), self._real.steps)
        if model := self._real.timed_model:
            model_bytes = self._given_bytes or model.nbytes
            traits = traits._replace(model_bytes=model_bytes, buffer_bytes=model.bytes_of(model.buffers))
        rates = None
        if run.loop is None:
            traits = self._built_in_traits(traits, job, has_batch_norm)
        else:
            stretch, rates = self._choose_schedule(job, main)
            accumulates = bool(result.environment.get("uses_micro_batches"))
            batch_key = self._batch_key_of_loop(main, solo, has_batch_norm)
            traits = traits._replace(stretch=stretch, can_accumulate=accumulates, batch_key=batch_key)
            has_index = bool(result.environment.get("can_multiply_batches"))
            traits = traits._replace(can_divide_batches=accumulates and has_index)
        first = next((line for line in result.evaluations if not line["step"]), {})
        initial_score = first.get(f"test_{metric.name}")
        planner = Planner(job, flat, traits)
        return JobProbe(planner, metric, initial_score, self._notes, split, self._why_no_validation, rates)

    def _train(self, name: str, settings: Settings) -> Outcome:
        return self._study.train({name: self._short | settings})[name]

    def _check_samples(self, grid: Grid, solo: Outcome) -> None:
        """Check that the tuned values keep the batch size. A loop names it as it likes, so only trials show it."""
        job = self._study.job
        if self._run.loop is None:
            grid.check_samples(_configured_batch(job), lambda values: _configured_batch(with_values(job, values)))
        elif usual := global_batch(solo):
            alone = self._solo | _NO_TEST_SCORE | {"run.eval_at_start": False}
            grid.check_samples(usual, lambda values: global_batch(self._train("tuned value", alone | values)))

    def _try_built_in(self) -> Outcome:
        # The batch size is in the configuration, so one process is enough, unless the probe exists.
        is_new = all(one.config().run.workers == 1 for one in self._study.folder.runs())
        outcome = self._train(NO_COMMUNICATION, self._solo if is_new else {})
        if outcome.problem and not outcome.has_failed and self._study.split:
            self._why_no_validation = f"a trial on validation data {outcome.problem}"
            self._study.split = {}
            return self._try_built_in()
        return outcome

    def _try_loop(self, layout: Settings) -> tuple[Outcome, Outcome, Settings]:
        """Return a run on all GPUs, one on a single GPU, and the layout if the loop keeps its batch in it."""
        name = _MERGED if layout else NO_COMMUNICATION
        cluster, solo = self._study.train({name: self._short | layout, ONE_GPU: self._short | self._solo}).values()
        if not layout or (not cluster.problem and global_batch(cluster) == self._gpus * global_batch(solo)):
            return cluster, solo, layout
        main = self._train(NO_COMMUNICATION, {})
        if cluster.problem or global_batch(cluster) != global_batch(main):
            problem = cluster.problem or "has another batch"
            self._notes.append(f"each GPU is a worker, because with train.replicate the loop {problem}")
            return main, solo, {}
        return main, solo, layout

    def _in_steps(self, main: Outcome) -> LoadedConfig[RunConfig]:
        """Return the job with its duration in steps, which each row then changes."""
        job, run = self._study.job, self._run
        if (sampling := main.entries[0].loaded.config.train.sampling) != run.train.sampling:  # of an earlier release
            job = with_values(job, {"train.sampling": sampling})
        if run.train.epochs is None:
            return job
        changes: Settings = {"train.epochs": None}
        if run.loop is None:
            changes["train.steps"] = steps_from_epochs(job)
        elif epoch_steps := main.runs[0].environment.get("steps_per_epoch"):
            changes["train.steps"] = max(1, round(run.train.epochs * epoch_steps))
            changes["run.eval_every"] = run.run.eval_every or epoch_steps
        else:
            raise UserError("got train.epochs, expected train.steps, because the loop has no data set with a length")
        return with_values(job, changes)

    def _with_untrained_weights(self, job: LoadedConfig[RunConfig], flat: FlatParameters) -> LoadedConfig[RunConfig]:
        """The user has given the size of the model, whereas the simulation needs that of all exchanged tensors."""
        if not flat.untrained or not self._given_bytes:
            return job
        factor = flat.vector.nbytes / trained_part(flat).vector.nbytes
        return with_values(job, {"simulate.model_size": f"{round(factor * self._given_bytes)}B"})

    def _solo_slowdown(self, main: Outcome, solo: Outcome) -> float:
        if global_batch(solo) and global_batch(main):
            return global_batch(solo) * self._gpus / global_batch(main)
        if main.runs[0].environment.get("reads_world_size"):
            self._notes.append(
                f"the loop reads world_size, so one GPU is timed as if it took over all {self._gpus} batches"
            )
            return self._gpus
        return self._run.train.replicate

    def _built_in_traits(self, traits: JobTraits, job: LoadedConfig[RunConfig], has_batch_norm: bool) -> JobTraits:
        run = job.config
        can_accumulate = run.train.compile != "reduce-overhead"
        can_pool = can_accumulate and _has_independent_samples(job) and not has_batch_norm
        can_scale = isinstance(run.optimizer.schedule, ConstantConfig | CosineConfig | MultistepConfig)
        return traits._replace(
            can_accumulate=can_accumulate,
            batch_key="data.batch_size" if can_pool else None,
            stretch={} if can_scale or self._is_earlier else {"train.schedule_steps": run.train.steps},
        )

    def _choose_schedule(self, job: LoadedConfig[RunConfig], main: Outcome) -> tuple[Settings, RateCurve | None]:
        """Return the settings with which a loop runs through its schedule in any number of steps, and that schedule.

        A loop either sees a row's own steps as `total_steps`, or sees the job's and skips or repeats positions. Only
        the first suits a loop that counts its steps itself, and only the second suits epochs and fixed milestones.
        """
        steps, environment = job.config.train.steps, main.runs[0].environment
        assert steps is not None
        stretch: Settings = {"train.schedule_steps": steps}
        if epoch_steps := environment.get("uses_epochs") and environment.get("steps_per_epoch"):
            stretch["train.epoch_steps"] = epoch_steps
            if self._run.train.steps:  # `--shrink` has left the number of epochs alone
                real = self._real.job.config.train
                stretch["train.schedule_steps"] = real.steps or max(1, round((real.epochs or 0) * epoch_steps))
        alone = self._solo | _NO_TEST_SCORE | {"run.eval_at_start": False, "run.eval_every": 0, "train.monitor": None}
        whole = alone | {"train.steps": steps, "run.log_every": math.ceil(steps / _CURVE_POINTS)}
        if not (runs := self._train("whole schedule", whole | _UNSTRETCHED | stretch).runs):
            return stretch if epoch_steps else {}, None
        rates = RateCurve.of(runs[0])

        def follows(name: str, settings: Settings) -> bool:
            short = self._train(name, self._solo | _NO_TEST_SCORE | settings).runs
            return bool(short) and RateCurve.of(short[0]).follows(rates)

        # Other things than the learning rate may depend on the epoch, so such a loop is stretched if that works.
        if epoch_steps and follows("stretched schedule", stretch):
            return stretch, rates
        return {} if follows("scaled schedule", _UNSTRETCHED) else stretch, rates

    def _batch_key_of_loop(self, main: Outcome, solo: Outcome, has_batch_norm: bool) -> str | None:
        """Return the key with which one process has been seen to compute the updates of two, if there is one."""
        environment = main.runs[0].environment
        if self._gpus < _FEWEST_POOLED_GPUS or self._is_earlier or not solo.runs or self._run.train.replicate > 1:
            return None
        if environment.get("reads_world_size") or "${" in repr(self._study.job.document.data):
            return None
        if environment.get("can_multiply_batches") and not has_batch_norm:
            alone = self._solo | _NO_TEST_SCORE
            variants = {
                "two workers": alone | {"run.workers": 2, "exchange": {"method": "fully_sync"}},
                "twice the batch": alone | {"train.batch_multiplier": 2 * self._run.train.batch_multiplier},
            }
            two, doubled = self._study.train({name: self._short | one for name, one in variants.items()}).values()
            if two.runs and doubled.runs:
                weights, same, other = map(_final_weights, (two, doubled, solo))
                if (weights - same).norm() <= _ROUNDING * (weights - other).norm():
                    return "train.batch_multiplier"
        return None


def _configured_batch(job: LoadedConfig[RunConfig]) -> int:
    return getattr(job.config.data, "batch_size", 1) * job.config.train.grad_accum_steps


def _merged_layout(run: RunConfig) -> Settings:
    assert run.simulate is not None
    dry_run = DryRun(run, FullySyncConfig(), run.simulate, None)
    cluster, stragglers = describe(dry_run, bytes_per_step=0)
    # Random delays cost a node's GPUs less than sharing its link among several workers would.
    sections = one_worker_per_host(dry_run, cluster, "none" if stragglers == "random" else stragglers)
    return flatten(sections) if sections else {}


def _has_independent_samples(job: LoadedConfig[RunConfig]) -> bool:
    """Return whether it is known that nothing in a job depends on how its global batch is divided."""
    run = job.config
    has_own_code = any(section != "exchange" for section, _ in custom_components(run))
    has_references = "${" in repr(job.document.data)  # such as a learning rate that follows the number of workers
    return not (has_own_code or has_references or run.regularizers or getattr(run.data, "partition", None))


def _final_weights(outcome: Outcome) -> Tensor:
    state = load_file(weights_file(outcome.entries[0].run.directory.final))
    return torch.cat([state[name].flatten().float() for name in sorted(state)])


def _read_weights(outcome: Outcome) -> tuple[FlatParameters, bool]:
    """Return empty tensors in place of those that a run's workers exchange, and whether some are batch statistics."""
    _, state = CheckpointConsensus.of_run(outcome.entries[0].run.directory).checkpoints[0]
    layout = state["layout"]
    prefixes = tuple(f"{name}." for name in outcome.runs[0].environment.get("untrained_modules", ()))
    tensors = {start: (name, shape) for name, (shape, _, start) in layout["views"].items()}  # tied weights count once
    trained, buffers, untrained = (list[list[int]]() for _ in range(3))
    for name, shape in tensors.values():
        kind = untrained if name.startswith(prefixes) else buffers if name in layout.get("buffers", ()) else trained
        kind.append(shape)
    has_batch_norm = any(name.endswith("running_mean") for name in layout["views"])
    return placeholder_weights(trained, buffers, untrained, state["vector"].dtype), has_batch_norm
