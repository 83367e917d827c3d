"""Trains a job for a few steps, because only then are a loop's model, batch size and metrics known."""

from typing import NamedTuple

import torch
from torch import nn

from gosgd.configs.loader import LoadedConfig, flatten, with_values
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.errors import RunFailedError
from gosgd.launch.experiments.compare.planner import Planner, one_gpu_settings
from gosgd.launch.experiments.compare.rows import NO_COMMUNICATION, ONE_GPU, duration_settings
from gosgd.launch.experiments.compare.study import Outcome, Study
from gosgd.launch.experiments.explain.recommendation import describe, one_worker_per_host
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.launch.experiments.sweep.evaluations import steps_from_epochs
from gosgd.launch.experiments.sweep.tuning import Metric, ranking_metric
from gosgd.launch.jobs.load_config import custom_components
from gosgd.launch.jobs.prediction.dry_run import DryRun
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

_STEPS = 20
_MERGED = "one worker per node"


class JobProbe(NamedTuple):
    """The planner of a job's rows, their metric, its value before training, and the assumptions that were needed."""

    planner: Planner
    metric: Metric
    initial_score: float | None
    notes: list[str]


def probe(study: Study, real_steps: int | None) -> JobProbe:
    """Try the study's job without communication, in each layout that a row may use."""
    job, run = study.job, study.job.config
    assert run.simulate is not None
    dry_run = DryRun(run, FullySyncConfig(), run.simulate, None)
    cluster, stragglers = describe(dry_run, bytes_per_step=0)
    # Random delays cost a node's GPUs less than sharing its link among several workers would.
    sections = one_worker_per_host(dry_run, cluster, "none" if stragglers == "random" else stragglers)
    layout = flatten(sections) if sections else {}
    layouts = {NO_COMMUNICATION: {}, ONE_GPU: one_gpu_settings(run), _MERGED: layout}
    short = duration_settings(run, min(_STEPS, run.train.steps or _STEPS)) | {
        "train.epochs": None,
    }
    short |= {"exchange": {"method": "none"}, "run.eval_every": _STEPS, "run.eval_at_start": True, "run.loggers": []}
    names = [name for name in layouts if name == NO_COMMUNICATION or (run.loop and layouts[name])]
    # The built-in trainer's batch size is in the configuration, so one process is enough, unless the probe exists.
    if run.loop is None and all(one.config().run.workers == 1 for one in study.folder.runs()):
        layouts[NO_COMMUNICATION] = layouts[ONE_GPU]
    outcomes = study.train({name: layouts[name] | short for name in names})
    main = outcomes[NO_COMMUNICATION]
    if main.problem:
        error = RunFailedError if main.has_failed else UserError
        raise error(f"a trial of {short['train.steps']} steps {main.problem}")
    result = main.runs[0]
    metric = ranking_metric(result, run)
    if metric is None or result.figures.get(metric.name) is None:
        raise UserError(
            f"got the held-out metrics [{', '.join(result.figures)}], expected loss or accuracy to rank the methods;"
            ' add worker.attach(..., evaluate=lambda model: {"loss": ...}), or name another one in train.monitor'
        )
    if (
        sampling := main.entries[0].loaded.config.train.sampling
    ) != run.train.sampling:  # of an earlier release's study
        job = with_values(job, {"train.sampling": sampling})
    if run.train.epochs is not None:
        changes: Settings = {"train.epochs": None}
        if run.loop is None:
            changes["train.steps"] = steps_from_epochs(job)
        elif epoch_steps := result.environment.get("steps_per_epoch"):
            changes["train.steps"] = max(1, round(run.train.epochs * epoch_steps))
            changes["run.eval_every"] = run.run.eval_every or epoch_steps
        else:
            raise UserError("got train.epochs, expected train.steps, because the loop has no data set with a length")
        job = with_values(job, changes)

    notes, slowdown, gpus = [], float(run.train.replicate), run.run.workers * run.train.replicate
    if (merged := outcomes.get(_MERGED)) and (merged.problem or global_batch(merged) != global_batch(main)):
        layout = {}
        notes.append(
            f"each GPU is a worker, because with train.replicate the loop {merged.problem or 'has another batch'}"
        )
    if (solo := outcomes.get(ONE_GPU)) and global_batch(solo) and global_batch(main):
        slowdown = global_batch(solo) * gpus / global_batch(main)
    elif result.environment.get("reads_world_size"):
        slowdown = gpus
        notes.append(f"the loop reads world_size, so one GPU is timed as if it took over all {slowdown} batches")
    flat, has_batch_norm = _read_shapes(main.entries[0].run.directory)
    planner = Planner(job, flat, layout, slowdown, real_steps, _has_independent_samples(job) and not has_batch_norm)
    first = next((line for line in result.evaluations if not line["step"]), {})
    return JobProbe(planner, metric, first.get(f"test_{metric.name}"), notes)


def global_batch(outcome: Outcome) -> int:
    """Return the samples of all workers in a step, or 0 if they are unknown."""
    environment = outcome.entries[0].run.directory.read_environment() if outcome.entries else {}
    return int(environment.get("workers", 0) * (environment.get("samples_per_step") or 0))


def _has_independent_samples(job: LoadedConfig[RunConfig]) -> bool:
    """Return whether it is known that nothing in a job depends on how its global batch is divided."""
    run = job.config
    has_own_code = any(section != "exchange" for section, _ in custom_components(run))
    has_references = "${" in repr(job.document.data)  # such as a learning rate that follows the number of workers
    return not (has_own_code or has_references or run.regularizers or getattr(run.data, "partition", None))


def _read_shapes(directory: RunDirectory) -> tuple[FlatParameters, bool]:
    """Return empty tensors in place of those that a run's workers exchange, and whether some are batch statistics."""
    _, state = CheckpointConsensus.of_run(directory).checkpoints[0]
    shapes = {start: shape for shape, _, start in state["layout"]["views"].values()}  # tied weights count once
    tensors = [torch.empty(shape, dtype=state["vector"].dtype, device="meta") for shape in shapes.values()]
    has_batch_norm = any(name.endswith("running_mean") for name in state["layout"]["views"])
    return FlatParameters(nn.ParameterList(tensors)), has_batch_norm
