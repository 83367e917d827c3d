"""Builds the built-in trainer's components in a worker, and compares its data with that of the other workers."""

import dataclasses

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.trainers import tasks
from gosgd.trainers.config import get_method_traits
from gosgd.trainers.data.base import Batches
from gosgd.trainers.evaluation.task_evaluator import TaskEvaluator
from gosgd.trainers.job_shards import JobShards
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import Components, build_initial_model, training_batches
from gosgd.trainers.local_step.task_batches import TaskBatches
from gosgd.trainers.loop.context import LoopContext
from gosgd.trainers.run_data import load_worker_data
from gosgd.trainers.shared_batches import check_stream


def build_components(context: LoopContext) -> tuple[LoopContext, Components]:
    """Also return the context to train in, whose job has the process group of a sharded model."""
    run, directory, job, device = context.run, context.directory, context.job, context.device
    data = load_worker_data(run, directory, job, device)
    if run.train.shard == 1:
        model = build_initial_model(run, data, device)
    else:
        from gosgd.trainers.local_step.model_sharding import build_sharded_model  # importing FSDP2 takes a second

        model, job = build_sharded_model(run, data, job, device, get_method_traits(run))
    regularizers = regularizer_setup.build(run, model, data)

    def open_stream(generation: int) -> Batches:
        stream = training_batches(run, data, WorkerId(job.rank, generation), job.workers)
        if stream.loader_position is not None:
            check_stream(job, stream.loader_position)
        return stream

    data_shards = JobShards(run, directory, job, data)
    data_shards.record()
    data_shards.pool_target_scale()
    task = tasks.build(run.task, data)
    batches = TaskBatches(run, task, regularizers, open_stream, data.batch_size, context.shard)
    data_shards.sync_epoch_length(batches.stream)
    data_shards.check_same_samples(batches.stream)
    evaluator = TaskEvaluator(run, directory, model, task, data, data_shards.held_out_sets())
    runs_user_code = ":" in run.model.name or not type(task).__module__.startswith("gosgd.")
    context = dataclasses.replace(context, job=job, may_load_weights=runs_user_code)
    return context, Components(model, regularizers, task, batches, evaluator)
