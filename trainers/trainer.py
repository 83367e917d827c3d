"""The built-in trainer: the training loop of a job that names its data, model and optimizer in the YAML file.

It is an ordinary `loop`. The `worker` exchanges, logs, evaluates and checkpoints between the steps.
"""

import contextlib

import torch
from torch import Tensor, nn

from gosgd.gossip.weights.hidden_matrices import observe_eagerly
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.batch import Batch
from gosgd.trainers.local_step.components import Components, build_optimizer, maybe_compile
from gosgd.trainers.loop.worker import Worker
from gosgd.trainers.optim import learning_rate_schedule
from gosgd.trainers.optim.learning_rate_schedule import LearningRateScheduler
from gosgd.trainers.optim.unfrozen_layers import UnfrozenLayers
from gosgd.trainers.tasks import LanguageModel
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.utils.compile_with_fallback import log_compilation_start


def train(worker: Worker, run: RunConfig, components: Components) -> None:
    trainer = Trainer(worker, run, components)
    for _ in worker.steps():
        trainer.step()


class Trainer:
    def __init__(self, worker: Worker, run: RunConfig, components: Components) -> None:
        self.worker, self.options = worker, run.train
        self.bare_model, self.regularizers, self.task, self.batches, evaluator = components
        worker.batches(self.batches)
        self.optimizer = build_optimizer(run, self.bare_model, self.regularizers)
        self.unfrozen_layers = UnfrozenLayers(run.optimizer, self.optimizer, self.bare_model)
        schedule = learning_rate_schedule.build(run.optimizer.schedule)
        self.learning_rate = LearningRateScheduler(self.optimizer, schedule, worker.total_steps)
        self.precision = Precision(run.train.precision, worker.device)

        state = {"scaler": self.precision.scaler, "unfrozen_layers": self.unfrozen_layers}
        modules = [self.bare_model, *self.regularizers]
        model, *_ = worker.attach(modules, self.optimizer, evaluate=evaluator, state=state)
        self.model = maybe_compile(model, run.train.compile)
        # Compile the language model loss too, because eager mode stores several copies of the large logits.
        self.loss = maybe_compile(self.task.loss, isinstance(self.task, LanguageModel) and run.train.compile)
        self._parameters = [parameter for module in modules for parameter in module.parameters()]
        self._layers = [layer for module in self.bare_model.modules() if (layer := [*module.parameters(False)])]
        self._is_first_pass = True

    def step(self) -> None:
        worker = self.worker
        self.optimizer.zero_grad(set_to_none=True)
        for weight in worker.micro_batches(exchange=True):
            with worker.retry_out_of_memory():
                self._accumulate_gradient(next(self.batches), weight)
        self.unfrozen_layers.add_new()
        self.learning_rate.set(worker.step)  # only now, because a worker of `balanced_sync` may have caught up
        with worker.profile("optimizer"):
            self._clip()
            self.precision.step(self.optimizer)

    def _accumulate_gradient(self, batch: Batch, weight: float | Tensor) -> None:
        """`weight` is the batch's share of the step's samples or tokens, so the gradient is that of one large batch."""
        task = self.task
        if self._is_first_pass:
            self._observe_first_pass(batch)
        self.batches.mask_padding(batch)
        with self.worker.profile("forward"):
            with self.precision.forward(), contextlib.ExitStack() as contexts:
                for regularizer in self.regularizers:
                    contexts.enter_context(regularizer.average_passes())
                outputs = task.forward(self.model, batch)
                loss = self.loss(outputs, batch)
            if isinstance(denominator := task.weight(batch), Tensor):
                loss = torch.where(denominator > 0, loss, 0.0)  # the mean loss is NaN if all targets are ignored
            penalties = [regularizer(task.regularizer_targets(batch)) for regularizer in self.regularizers]
            total_loss = loss * weight if isinstance(weight, Tensor) or weight != 1 else loss
            for penalty, penalty_weight in zip(penalties, self.batches.penalty_weights, strict=True):
                total_loss = total_loss + penalty * penalty_weight
        self.worker.backward(self.precision.scaler.scale(total_loss))

        with torch.no_grad():
            count = task.count(batch)
            sums = {**task.metrics(outputs, batch), "loss": loss * count}
            for index, penalty in enumerate(penalties):
                sums[f"regularizers/{index}"] = penalty.float() * count
            self.worker.log_sums(sums, count)

    def _observe_first_pass(self, batch: Batch) -> None:
        """Muon and `train.orthogonalize` find the hidden matrices in a forward pass, which must not be compiled."""
        self._is_first_pass, is_compiled = False, bool(self.options.compile)
        with self.precision.forward():
            observe_eagerly(self.bare_model, lambda: self.task.forward(self.bare_model, batch), is_compiled)
        if is_compiled:
            log_compilation_start("the model")

    def _clip(self) -> None:
        clip, clip_layers = self.options.clip, self.options.clip_layers
        if clip is not None or clip_layers is not None:
            self.precision.scaler.unscale_(self.optimizer)
        if clip_layers is not None:
            for layer in self._layers:
                nn.utils.clip_grad_norm_(layer, clip_layers)
        if clip is not None:
            nn.utils.clip_grad_norm_(self._parameters, clip)
