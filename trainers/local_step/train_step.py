"""Local training step of one worker: forward pass, backward pass and optimizer."""

import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from gosgd.configs import load
from gosgd.configs.component_registry import Custom
from gosgd.configs.user_components import import_object
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.weights.hidden_matrices import observe_eagerly
from gosgd.gossip.weights.orthogonal_updates import orthogonal_share
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.regularizers import Regularizer
from gosgd.regularizers.layer_selection import eval_mode
from gosgd.regularizers.row_space import FactoredLinear
from gosgd.trainers import models, tasks
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.checkpoints.vector_layout import describe_layout
from gosgd.trainers.checkpoints.warm_start import WarmStart
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.data.base import Batches, Data, split_options
from gosgd.trainers.data.batch import Batch, batch_chunk, get_targets, map_tensors
from gosgd.trainers.data.normalization import input_dtype
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.shards import shard_batches
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.data_wait import DataWaitTimer
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.optim import learning_rate_schedule, optimizers
from gosgd.trainers.optim.learning_rate_schedule import LearningRateScheduler
from gosgd.trainers.optim.parameter_patterns import freeze, freeze_batch_norm
from gosgd.trainers.optim.unfrozen_layers import UnfrozenLayers
from gosgd.trainers.orthogonal_setup import orthogonalize_if_set
from gosgd.trainers.run_data import load_run_data, stored_encoding
from gosgd.trainers.tasks import Classification, LanguageModel, Task
from gosgd.trainers.tasks.base import check_model
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.torch_settings.rng_state import (
    preserve_rng_state,
    seed_all,
    seed_process,
)
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.compile_with_fallback import check_compiler_cache, log_compilation_start
from gosgd.utils.errors import UserError
from gosgd.utils.module_names import rename_for
from gosgd.utils.stored_selection import selection_of_run

_log = logging.getLogger("gosgd")
_MAX_SKIPPED_BATCHES = 1000
"""Training fails after this many consecutive batches that cannot be split evenly among a worker's processes."""


class LocalTrainer(TrainingState):
    """Runs one worker's forward pass, backward pass and optimizer step.

    Args:
        model: the module to call in the forward pass, possibly wrapped in DistributedDataParallel.
        bare_model: the model without the wrapper.
        batches: infinite iterator of training batches.
        regularizers: regularizers attached to the model, whose parameters are trained too.
        task: loss and metrics; classification by default.
        shard: this process's position in the worker's DDP or FSDP2 group, which splits every batch among its processes.
    """

    divergence_advice = "lower optimizer.lr or set train.clip"
    _waits_for_gradients = False

    def __init__(
        self,
        run: RunConfig,
        model: nn.Module,
        bare_model: nn.Module,
        batches: Batches,
        device: torch.device,
        regularizers: Sequence[Regularizer] = (),
        profile: StepProfiler | None = None,
        task: Task | None = None,
        shard: Shard | None = None,
    ) -> None:
        self.run = run
        self._shard = shard or Shard()
        self.profile = StepProfiler() if profile is None else profile
        self.bare_model = bare_model
        self.batches = batches
        self.task = task or Classification()
        self.regularizers = list(regularizers)
        regularizer_parameters = [parameter for regularizer in regularizers for parameter in regularizer.parameters()]
        self.parameters = [*bare_model.parameters(), *regularizer_parameters]
        param_groups: list[dict[str, Any]] = [{"params": list(bare_model.parameters())}]
        if regularizer_parameters:  # parameters of regularizers have no weight decay
            param_groups.append({"params": regularizer_parameters, "weight_decay": 0.0})
        self.optimizer = optimizers.build(
            run.optimizer, param_groups if regularizer_parameters else param_groups[0]["params"], bare_model
        )
        orthogonalize_if_set(run.train, [bare_model], [self.optimizer])
        self.optimizer_name = getattr(run.optimizer, "name", type(run.optimizer).__name__)
        self._unfrozen_layers = UnfrozenLayers(run.optimizer, self.optimizer, bare_model)
        self._wrapped_model = model
        self.model = maybe_compile(model, run.train.compile)
        # Compile the language model loss too, because eager mode stores several copies of the large logits.
        self._loss_fn = maybe_compile(self.task.loss, isinstance(self.task, LanguageModel) and run.train.compile)
        self._precision = Precision(run.train.precision, device)
        layer_parameters = [list(module.parameters(recurse=False)) for module in bare_model.modules()]
        self._parameters_by_layer = [parameters for parameters in layer_parameters if parameters]
        self._device = device
        self._data_wait = DataWaitTimer(device, None if self._shard.index or run.simulate else _loading_advice(run))
        # If possible, load only this process's slice, so that the worker's processes do not all decode the full batch.
        self._loads_local_slice = (
            self._shard.count > 1
            and self.task.weighs_samples_equally()
            and batches.restrict_to_slice(self._shard.index, self._shard.count)
        )
        self._grad_accum_steps = batches_per_step(run)
        self._mean_seq_len: Tensor | None = None
        self._is_first_pass = True
        self._reset_metrics()
        self.last_metrics: dict[str, float] = {}
        self.steps = step_count(run, batches)
        self.epoch_steps = None if run.train.epochs is None else batches.job_epoch / self._grad_accum_steps
        schedule = learning_rate_schedule.build(run.optimizer.schedule)
        self.learning_rate = LearningRateScheduler(self.optimizer, schedule, run.train.schedule_steps or self.steps)
        self._schedule_position = run.train.schedule_position

    @property
    def samples_per_step(self) -> float:
        """Samples per worker and optimizer step, including gradient accumulation."""
        return self.batches.batch_size * self._grad_accum_steps

    @property
    def current_lr(self) -> Any:
        return self.optimizer.param_groups[0]["lr"]

    @property
    def orthogonal_share(self) -> float | None:
        return orthogonal_share([self.optimizer])

    def seek(self, global_step: int) -> None:
        self.batches.join(global_step * self.run.train.grad_accum_steps)

    @property
    def streams(self) -> list[Batches]:
        return [self.batches]

    def record_to(self, recorder: Recorder, averages_gradients: bool) -> None:
        self._data_wait.recorder, self._waits_for_gradients = recorder, averages_gradients

    def load_data_position(self, state: dict[str, Any]) -> None:
        self.batches.load_state_dict(state["batches"])

    def close(self) -> None:
        self.batches.close()

    def step(self, step: int) -> None:
        """Take one optimizer step. `step` is the position in the learning rate schedule."""
        self.profile.begin()
        self.learning_rate.set(self._schedule_position(step))
        self.optimizer.zero_grad(set_to_none=True)
        with self.profile.range("data"), self._data_wait.measure():
            batches = [self._next_batch() for _ in range(self._grad_accum_steps)]
            num_slices = self._grad_accum_steps * self._shard.count
            total_weight = sum(map(self.task.weight, batches)) if num_slices > 1 else None
            if total_weight is not None and self._loads_local_slice:
                total_weight *= self._shard.count
            self._update_mean_seq_len(batches)
        for batches_left, batch in zip(reversed(range(self._grad_accum_steps)), batches, strict=True):
            with self._no_sync() if batches_left else contextlib.nullcontext():
                self._accumulate_gradient(batch, total_weight)
        if self._unfrozen_layers.add_new():
            self.learning_rate.set(self._schedule_position(step))
        with self.profile.range("optimizer"):
            self._clip_and_step()
        self._data_wait.end_step()

    def _update_mean_seq_len(self, batches: Sequence[Batch]) -> None:
        """Store the mean sequence length over all micro-batches, so that each normalizes its penalties the same way."""
        masks = map(self.task.token_mask, batches if self.regularizers else ())
        lengths = [mask.sum(1) for mask in masks if mask is not None]
        self._mean_seq_len = torch.cat(lengths).float().mean().clamp_min(1) if lengths else None

    def _set_regularizer_masks(self, batch: Batch) -> None:
        if self.regularizers and (mask := self.task.token_mask(batch)) is not None:
            relative_length = None if self._mean_seq_len is None else mask.sum() / len(mask) / self._mean_seq_len
            for regularizer in self.regularizers:
                regularizer.set_mask(mask, relative_length)

    def _next_batch(self) -> Batch:
        num_shards = self._shard.count
        for _ in range(_MAX_SKIPPED_BATCHES):
            batch = next(self.batches)
            if self._loads_local_slice or len(get_targets(batch)) % num_shards == 0:  # skip batches that split unevenly
                return batch
        raise UserError(
            f"got batches of {len(get_targets(batch))} samples, expected multiples of"
            f" train.{self.run.train.processes_key} = {num_shards}, because each batch is split evenly among the"
            " processes; change the batch size"
        )

    def _clip_and_step(self) -> None:
        if self.run.train.clip is not None or self.run.train.clip_layers is not None:
            self._precision.unscale(self.optimizer)
        if self.run.train.clip_layers is not None:
            for layer in self._parameters_by_layer:
                nn.utils.clip_grad_norm_(layer, self.run.train.clip_layers)
        if self.run.train.clip is not None:
            nn.utils.clip_grad_norm_(self.parameters, self.run.train.clip)
        self._precision.step(self.optimizer)

    def _no_sync(self) -> contextlib.AbstractContextManager[None]:
        if isinstance(self._wrapped_model, DistributedDataParallel):
            return self._wrapped_model.no_sync()
        return contextlib.nullcontext()

    def _accumulate_gradient(
        self, batch: Batch, total_weight: int | Tensor | None, penalty_weights: Sequence[float] = ()
    ) -> None:
        """Run the forward and backward pass on a micro-batch, accumulating gradients and metrics.

        Args:
            total_weight: loss denominator (such as the sample or token count) over all micro-batches of the step, so
                that the gradient equals that of one large batch. None if `batch` is the only micro-batch.
            penalty_weights: scale factor for each regularizer's penalty. By default, all micro-batches count equally.
        """
        if self._shard.count > 1 and not self._loads_local_slice:
            batch = batch_chunk(batch, self._shard.index, self._shard.count)
        if self.run.train.channels_last:
            batch = map_tensors(channels_last, batch)
        if self._is_first_pass:
            self._is_first_pass, is_compiled = False, bool(self.run.train.compile)
            with self._precision.forward():
                observe_eagerly(self.bare_model, lambda: self.task.forward(self.bare_model, batch), is_compiled)
            if is_compiled:
                log_compilation_start("the model")
        self._set_regularizer_masks(batch)
        with self.profile.range("forward"):
            with self._precision.forward(), contextlib.ExitStack() as contexts:
                for regularizer in self.regularizers:
                    contexts.enter_context(regularizer.average_passes())
                outputs = self.task.forward(self.model, batch)
                loss = self._loss_fn(outputs, batch)
            batch_weight = self.task.weight(batch)
            if isinstance(batch_weight, Tensor):
                loss = torch.where(batch_weight > 0, loss, 0.0)  # the mean loss is NaN if all targets are ignored
            penalties = [regularizer(self.task.regularizer_targets(batch)) for regularizer in self.regularizers]
            total_loss = loss if total_weight is None else loss * (self._shard.count * batch_weight / total_weight)
            for index, penalty in enumerate(penalties):
                total_loss = total_loss + (
                    penalty * penalty_weights[index] if penalty_weights else penalty / self._grad_accum_steps
                )
        if self._waits_for_gradients and total_loss.grad_fn is not None:
            total_loss.grad_fn.register_prehook(self._data_wait.recorder.time_gradient_wait)
        with self.profile.range("backward"):
            self._precision.backward(total_loss)
        with torch.no_grad():
            item_count = self.task.count(batch)
            for name, value in {**self.task.metrics(outputs, batch), "loss": loss * item_count}.items():
                self._metric_sums[name] += value
            for index, penalty in enumerate(penalties):
                self._penalty_sums[index] += penalty.detach() * item_count
            self._item_count += item_count
        self._sample_count += len(get_targets(batch))

    def _reset_metrics(self) -> None:
        """Reset the running metric sums, which are kept on the device to avoid a GPU sync in every step."""
        self.averaged_steps = 0  # steps in the sums, which the training loop counts
        self._sample_count = 0
        self._item_count: int | Tensor = 0
        self._metric_sums: defaultdict[str, int | Tensor] = defaultdict(int)
        self._penalty_sums = torch.zeros(len(self.regularizers), device=self._device)

    def figures(self) -> dict[str, Any]:
        """Return the mean loss, metrics and regularizer penalties, and the sample count, since the last call."""
        samples, item_count, *totals = self._shard.sum(
            self._sample_count, int(self._item_count), *map(float, self._metric_sums.values())
        )
        denominator = max(1, item_count)
        if self._metric_sums:
            means = {name: total / denominator for name, total in zip(self._metric_sums, totals, strict=True)}
            self.last_metrics = self.task.figures(means)
        metrics: dict[str, Any] = {"samples": int(samples)}
        if samples:
            metrics |= self.last_metrics
        if samples and self.run.simulate is None:  # loading takes no simulated time
            metrics["data_wait_fraction"] = self._shard.sum(self._data_wait.pop_wait_fraction())[0] / self._shard.count
        if samples and self.regularizers:
            names = [config.name for config in self.run.regularizers]
            names = [name if names.count(name) == 1 else f"{name}{index}" for index, name in enumerate(names)]
            mean_penalties = [total / denominator for total in self._shard.sum(*self._penalty_sums.tolist())]
            metrics["regularizers"] = dict(zip(names, mean_penalties, strict=True))
        self._reset_metrics()
        return metrics

    def state_dict(self) -> dict[str, Any]:
        """State of the optimizer, regularizers, batches, loss scaling and random generators."""
        return {
            "optimizer": self.optimizer.state_dict(),
            "given": [*self._unfrozen_layers.group_options],
            "batches": dict(self.batches.state_dict()),
            "epoch_steps": self.epoch_steps,
            "scaler": self._precision.state_dict(),
        } | self._process_state()

    def _process_state(self) -> dict[str, Any]:
        """Return the regularizer and RNG states and the metric sums, which differ between a worker's processes."""
        state = super()._process_state()
        if self._metric_sums:
            sums = [float(self._item_count), *map(float, self._metric_sums.values()), *self._penalty_sums.tolist()]
            state["unlogged_metrics"] = {
                "steps": self.averaged_steps,
                "names": list(self._metric_sums),
                "sums": torch.tensor(sums, dtype=torch.float64, device="cpu"),
            }
        return state

    def _restore_metrics(self, steps: int, names: list[str], sums: Tensor) -> None:
        """Continue the averages of the next log line. Its throughput counts only this process's samples."""
        item_count, *totals = sums.tolist()
        if len(totals) == len(names) + len(self.regularizers):  # a resumed run may have other regularizers
            self.averaged_steps, self._item_count = steps, round(item_count)
            self._metric_sums.update(zip(names, totals, strict=False))
            self._penalty_sums.copy_(sums[1 + len(names) :])

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        self._unfrozen_layers.match(state["optimizer"])
        initial_options = self._unfrozen_layers.group_options
        if not optimizer or not optimizers.restore(
            self.optimizer, state["optimizer"], state.get("given", initial_options), initial_options
        ):
            _log.warning("the checkpoint is from a different optimizer: the optimizer state starts empty")
        self.batches.load_state_dict(state["batches"])
        if unlogged_metrics := self._load_process_state(state, own).get("unlogged_metrics"):
            self._restore_metrics(**unlogged_metrics)
        self._precision.load_state_dict(state.get("scaler", {}))


def _loading_advice(run: RunConfig) -> str:
    if not hasattr(run.data, "loader_workers"):
        return "move the data to a faster disk"
    custom_loader_hint = " (or num_workers of your own DataLoader)" if isinstance(run.data, Custom) else ""
    return f"raise data.loader_workers{custom_loader_hint}, and give the job a CPU for each DataLoader worker"


def build_initial_model(run: RunConfig, data: Data, device: torch.device) -> nn.Module:
    """Build the model of a run with the initial weights that all workers share.

    Raises:
        UserError: the model cannot be built, does not accept the data, or does not fit the task.
    """
    if isinstance(run.model, Custom):
        seed_all(0)  # importing user code may use or reseed the RNG, so import it before setting the run's seed
        import_object(run.model.path)
    seed_all(run.seed)
    model = build_model(run, data).to(device)
    # Run a trial forward pass. Skip it if the model is on the CPU awaiting FSDP2 sharding, where it could take minutes.
    if needs_forward_check(run) and (device.type == data.device.type or any(map(is_lazy, model.parameters()))):
        example = map_tensors(lambda tensor: tensor.to(device), data.example())
        with Precision(run.train.precision, device).forward():  # autocast, as some kernels reject float32
            check_forward_pass(run, tasks.build(run.task, data), model, example, data)
    if run.train.init_from is not None:  # load after the forward check, which materializes lazy layers
        WarmStart(run, model, rebuild_from_checkpoints).load()
    return to_channels_last(model) if run.train.channels_last else model


@preserve_rng_state()
def rebuild_from_checkpoints(consensus: CheckpointConsensus, worker: int | None = None) -> nn.Module:
    """Build a run's initial model for its frozen weights and its layout, and load the consensus into it."""
    directory = consensus.directory
    run = regularizer_setup.with_legacy_defaults(load(directory.resolved, [], RunConfig).config)
    data = load_run_data(run, stored_encoding(directory))
    for init_from in dict.fromkeys([None, run.train.init_from]):  # only frozen weights need it, and it may be gone
        train = run.train.model_copy(update={"init_from": init_from})
        model = build_initial_model(run.model_copy(update={"train": train}), data, torch.device("cpu"))
        with selection_of_run(directory.first_version()):
            regularizers = regularizer_setup.build(run, model, data)
        flat = regularizer_setup.flatten_exchanged_weights(run, model, regularizers)
        for regularizer in regularizers:
            regularizer.remove()
        if flat.has_fingerprint(consensus.checkpoints[0][0].fingerprint):  # it covers the values of frozen weights
            state = consensus.state_dict(model, worker, describe_layout(model, flat))
            model.load_state_dict(rename_for(model.state_dict(), state), strict=False)
            return model
    raise UserError(
        f"{directory.checkpoints}: got checkpoints of another model, expected the one in {directory.resolved.name};"
        " restore the code and the initial weights with which it was trained"
    )


def build_model(run: RunConfig, data: Data) -> nn.Module:
    """Build the model of a run with initial weights from torch's global generator, and give `data` its dtype.

    Raises:
        UserError: the model cannot be built, or does not support the data.
    """
    is_language_model = data.task == "language_model"
    is_image_model = isinstance(run.model, PretrainedConfig) and len(data.shape) == 3
    if not isinstance(run.model, Custom) and not is_image_model and is_language_model != run.model.reads_tokens:
        expected_data = "text or tokens" if run.model.reads_tokens else "samples with one class each"
        raise UserError(
            f"model {run.model.name!r} needs {expected_data}, got data {run.data.name!r} for {data.task}; change the"
            " model or the data"
        )
    model = models.build(run.model, data.shape, data.classes)
    data.input_dtype = input_dtype(model)
    vocab_size = getattr(getattr(model, "config", None), "vocab_size", None)  # set by transformers models
    if is_language_model and isinstance(vocab_size, int) and vocab_size < data.classes:
        raise UserError(
            f"got a model with a vocabulary of {vocab_size:,} tokens, expected at least {data.classes:,} for this data;"
            " set model.vocab_size"
        )
    if run.train.shard > 1 and any(isinstance(module, FactoredLinear) for module in model.modules()):
        raise UserError(
            f"got a factored classifier with train.shard={run.train.shard}, expected a linear one, because sharded"
            " factors cannot be orthogonalized; set model.classifier=linear, or use train.replicate"
        )
    freeze(model, run.train.freeze)
    # transformers returns models in eval mode. Call `train()` only then, to keep layers that the user set to eval mode.
    if not model.training:
        model.train()
    if run.train.freeze_batch_norm:
        freeze_batch_norm(model, run.train.freeze)
    return model


def needs_forward_check(run: RunConfig) -> bool:
    """Return whether a trial forward pass is needed to verify that the model, task and data are compatible."""
    monitors_task_metric = run.train.monitor is not None and run.train.monitor.metric != "loss"
    return (
        isinstance(run.model, Custom) or run.task is not None or run.has_pretrained_image_model or monitors_task_metric
    )


def check_forward_pass(run: RunConfig, task: Task, model: nn.Module, example: Batch, data: Data) -> None:
    """Run one batch, and raise `UserError` if the model or loss rejects it, or the early-stopping metric is missing."""
    check_model(task, model, example, data)
    if run.train.monitor is not None and (names := reported_metrics(task, model, example)):
        run.train.monitor.check_metric(names)


def reported_metrics(task: Task, model: nn.Module, example: Batch) -> list[str] | None:
    """Return the names of the task's metrics, or None if they are unknown. The model may be on the meta device."""
    try:
        with eval_mode(model):
            outputs = task.forward(model, example)
            sums = {**task.metrics(outputs, example), "loss": task.test_loss(outputs, example)}
        means = {name: torch.as_tensor(total / task.count(example)) for name, total in sums.items()}
        return list(task.figures({name: 1.0 if mean.is_meta else float(mean) for name, mean in means.items()}))
    except Exception:  # a custom metric may fail on this tiny batch; the first evaluation checks it again
        return None


def to_channels_last(model: nn.Module) -> nn.Module:
    with torch.no_grad():
        for tensor in [*model.parameters(), *model.buffers()]:
            tensor.data = channels_last(tensor)
    return model


def channels_last(tensor: Tensor) -> Tensor:
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.ndim == 4 else tensor


def maybe_compile(model: Callable[..., Any], compile_mode: bool | Literal["reduce-overhead"]) -> Any:
    if not compile_mode:
        return model
    check_compiler_cache()
    return torch.compile(model, mode=compile_mode if isinstance(compile_mode, str) else None)


def worker_batches(run: RunConfig, data: Data, worker_id: WorkerId, workers: int, shard: int = 0) -> Batches:
    """Seed this process's RNGs and return the worker's training batches.

    Args:
        shard: this process's index in the worker's DDP or FSDP2 group. It changes the RNG seed but not the batches.
    """
    seed_process(run.seed, *worker_id, shard)
    return training_batches(run, data, worker_id, workers)


def training_batches(run: RunConfig, data: Data, worker_id: WorkerId, workers: int) -> Batches:
    """Return a worker's training batches. With `balanced_sync`, all workers get the same global batches."""
    method_options = get_method_options(run)
    partition = split_options(run.data).partition
    if isinstance(method_options, BalancedSyncConfig):
        if partition is not None:
            raise UserError(
                "data.partition cannot be used with exchange.method balanced_sync, in which any worker may compute any"
                " sample; choose a method that keeps the shards apart, such as fully_sync"
            )
        batch_size = method_options.batch_size or workers * data.batch_size * run.train.grad_accum_steps
        return data.with_batch_size(batch_size).batches(
            rank=0, world_size=1, seed=run.seed, sampling=run.train.sampling
        )
    rank, generation = worker_id
    if partition is not None:
        return shard_batches(data, partition, SamplerSpec(rank, workers, run.seed, generation))
    return data.batches(
        rank=rank,
        world_size=workers,
        seed=run.seed,
        incarnation=generation,
        sampling=run.train.sampling,
        batches_per_step=run.train.grad_accum_steps,
    )


def batches_per_step(run: RunConfig) -> int:
    """Return the number of batches loaded per optimizer step."""
    return 1 if isinstance(get_method_options(run), BalancedSyncConfig) else run.train.grad_accum_steps


def step_count(run: RunConfig, batches: Batches) -> int:
    """Return the training duration in optimizer steps per worker, from `train.steps` or `train.epochs`."""
    if run.train.steps is not None:
        return run.train.steps
    assert run.train.epochs is not None
    return max(1, round(run.train.epochs * batches.job_epoch / batches_per_step(run)))
