"""The built-in training loop, for the data, model, task and optimizer that a YAML file names."""

from collections.abc import Sequence
from types import FrameType
from typing import cast

import torch
from torch import nn

from gosgd import gossip
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.job import Job
from gosgd.regularizers import Regularizer
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.model_inputs import describe_model_inputs
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Batches, Data
from gosgd.trainers.evaluation.task_evaluator import TaskEvaluator
from gosgd.trainers.job_shards import JobShards
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.balanced_step import BalancedTrainer
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.local_step.train_step import LocalTrainer, build_initial_model, worker_batches
from gosgd.trainers.run_data import load_pooled_target_scale, load_worker_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.shared_batches import check_stream, pool_batches
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker.replicated_state import ReplicatedState
from gosgd.trainers.worker_assembly import WorkerAssembly, create_profiler
from gosgd.utils.stop_signals import handle_stop_signals


def _assemble(run: RunConfig, directory: RunDirectory, job: Job) -> tuple[Data, WorkerAssembly]:
    """Build the data, the model and the regularizers, and connect them to the job. Every process does this."""
    device = choose_device(run, job)
    data = load_worker_data(run, directory, job, device)
    if run.train.shard == 1:
        model = build_initial_model(run, data, device)
    else:
        from gosgd.trainers.local_step.model_sharding import build_sharded_model  # importing FSDP2 takes a second

        model, job = build_sharded_model(run, data, job, device, get_method_traits(run))
    regularizers = regularizer_setup.build(run, model, data)
    return data, WorkerAssembly(run, directory, job, device, model, regularizers, data.batch_size)


def _connect_batches(run: RunConfig, job: Job, worker_id: WorkerId, batches: Batches) -> None:
    pool_batches(run, job, worker_id.generation, batches)
    if batches.loader_position is not None:
        check_stream(job, batches.loader_position)


class BuiltinRunner:
    """Runs the built-in training loop in one worker, as `LoopRunner` runs a user's `loop`.

    Args:
        job: rank, world size and device of this worker.
        resume: whether to resume from the newest checkpoint.

    Raises:
        UserError: the data, the model or another component cannot be built.
    """

    def __init__(self, run: RunConfig, directory: RunDirectory, job: Job, resume: bool) -> None:
        self.run = run
        self.directory = directory
        self.data, assembly = _assemble(run, directory, job)
        assert assembly.exchange is not None, "a follower runs `run_ddp_follower`"
        self.exchange = assembly.exchange
        self.job = job = self.exchange.job
        model, regularizers, device, shard = assembly.model, assembly.regularizers, assembly.device, assembly.shard
        data_shards = JobShards(run, directory, self.exchange, self.data)
        data_shards.record()
        data_shards.pool_target_scale()
        batches = worker_batches(run, self.data, assembly.sampler_id, job.workers, shard.index)
        data_shards.sync_epoch_length(batches)
        data_shards.check_same_samples(batches)
        _connect_batches(run, job, assembly.sampler_id, batches)
        profile = create_profiler(run, directory, job)
        task = tasks.build(run.task, self.data)
        self.exchange.watches_loads = ":" in run.model.name or not type(task).__module__.startswith("gosgd.")
        self.local: LocalTrainer
        if self.exchange.traits.divides_batches:
            balanced_sync = cast(gossip.BalancedSync, self.exchange)
            self.local = BalancedTrainer(
                balanced_sync, run, model, batches, self.data.batch_size, regularizers, profile, task
            )
        elif (replication := assembly.replication) is None:
            wrapped_model = self.exchange.wrap(model)
            self.local = LocalTrainer(run, wrapped_model, model, batches, device, regularizers, profile, task, shard)
        else:
            replication.share((tuple(assembly.sampler_id), None if run.train.epochs is None else batches.job_epoch))
            self.local = ReplicatedTrainer(replication, run, model, batches, device, regularizers, profile, task)
        assembly.overlap(self.local.optimizer)

        self.local.model_metadata = describe_model_inputs(run, self.data).metadata()
        held_out_sets = data_shards.held_out_sets()
        evaluator = TaskEvaluator(run, directory, self.exchange, self.local, self.data, held_out_sets, assembly.writers)
        self.services = assembly.create_services(run, self.local, evaluator, resume)

    def work(self) -> bool:
        """Train until the last step or a stop signal. The last worker to finish saves the averaged model.

        Returns:
            Whether the training is complete.
        """
        with self.services.running():
            handle_stop_signals(self.interrupt)  # which a subclass may override
            for position in self.services.steps():
                self.local.step(position)
        return self.services.is_complete

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        self.services.interrupt(number, frame)

    @property
    def final_checkpoint_failed(self) -> bool:
        return self.services.final_checkpoint_failed


class ReplicatedTrainer(ReplicatedState, LocalTrainer):
    """Trainer for a DDP group. Its first process broadcasts commands such as "step", which all processes execute."""

    def __init__(
        self,
        replication: Replication,
        run: RunConfig,
        model: nn.Module,
        batches: Batches,
        device: torch.device,
        regularizers: Sequence[Regularizer],
        profile: StepProfiler | None,
        task: Task,
    ) -> None:
        ddp_model = replication.wrap(model, run.train.find_unused_parameters)
        super().__init__(run, ddp_model, model, batches, device, regularizers, profile, task, replication.shard)
        self._replication = replication
        replication.overlap(self.optimizer)

    def step(self, step: int) -> None:
        self.announce_step(step)
        super().step(step)
        self._replication.average_buffers()

    def run_follower_loop(self) -> None:
        """Execute the commands that the DDP group's first process broadcasts, until it signals the end of training."""
        for position in self.follow():
            self.step(position)


def run_ddp_follower(run: RunConfig, directory: RunDirectory, job: Job) -> None:
    """Entry point of a follower, which is any DDP process of a worker except the first."""
    data, assembly = _assemble(run, directory, job)
    replication, model, regularizers = assembly.replication, assembly.model, assembly.regularizers
    assert replication is not None
    leader_message: tuple[tuple[int, int], float | None] = replication.share()
    sampler_id, epoch_batches = leader_message
    batches = worker_batches(run, data, WorkerId(*sampler_id), job.workers, assembly.shard.index)
    _connect_batches(run, job, WorkerId(*sampler_id), batches)
    if epoch_batches is not None:
        batches.job_epoch = epoch_batches
    load_pooled_target_scale(data, directory)
    task = tasks.build(run.task, data)
    ReplicatedTrainer(replication, run, model, batches, assembly.device, regularizers, None, task).run_follower_loop()
    batches.close()
