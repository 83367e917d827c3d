"""Gossip in `transformers.Trainer`: one callback."""

from __future__ import annotations

import functools
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patch, patched
from gosgd.trainers.integrations.callback_base import IndependentTraining, job_size, keep_order, require
from gosgd.trainers.scripts.script_worker import ScriptWorker

try:
    from accelerate.data_loader import DataLoaderDispatcher
    from accelerate.state import PartialState
    from accelerate.utils import DistributedType
    from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
    from transformers.trainer_callback import ExportableState

    from gosgd.trainers.integrations.transformers_job import JobCallback
    from gosgd.trainers.integrations.trl_checks import check_generations
    from gosgd.trainers.scripts.accelerate_setup import set_index, set_processes
finally:
    require("transformers", ">=4.57,<6")


class GossipCallback(IndependentTraining, TrainerCallback, ExportableState):
    """Lets the workers of a `transformers.Trainer` train independently and exchange their weights by gossip.

        trainer = Trainer(model, args, train_dataset=data, callbacks=[GossipCallback(rho="auto")])

    Start the script with `gosgd run`. Learning rate, evaluations, checkpoints and the end then follow the steps of all
    workers, and one worker evaluates and saves the consensus model. After `trainer.train()` all workers have the
    consensus model, and `trainer.save_model()` saves it.

    Args:
        stop: `total`: the training ends when all workers together have made their steps, so that fast ones make more.
            `each`: every worker makes its own steps; under plain torchrun it also evaluates and saves its own model.
            The default is `total` under `gosgd run`, otherwise `each`.
        options: the options of the method `gosgd`, such as `rho`.
    """

    _distributed: ClassVar[dict[str, Any]] = {}
    """Attributes of PartialState outside of `trainer.train()`; empty for a single process."""
    _trainer: Trainer | None = None
    _output_folder: str | None = None
    """The folder that the user has chosen, while `args` contains the one of this worker."""

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Check the arguments and choose this worker's output folder."""
        if self.uses_consensus:
            self._check_arguments(args)
            if ScriptWorker.current is not None:  # there is no process group, not even before the training
                self._use_one_process(int(os.environ["RANK"]))
            return
        set_processes(**self._distributed)
        own = f"/worker-{args.process_index}" if args.process_index else ""
        # Another Trainer may have got the same arguments.
        self._output_folder = str(args.output_dir).removesuffix(own)
        self._check_arguments(args)
        args.output_dir = self._output_folder + own

    @staticmethod
    def _check_arguments(args: TrainingArguments) -> None:
        kind = args.distributed_state.distributed_type
        if kind in (DistributedType.FSDP, DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM):
            raise UserError(
                f"got TrainingArguments for {kind.value}, expected a whole model on each worker: remove them"
            )
        if args.world_size != (workers := job_size()) and ScriptWorker.current is None:
            raise UserError(
                f"got TrainingArguments for {args.world_size} of {workers} processes, expected use_cpu=True on a host"
                " without accelerators"
            )
        if args.n_gpu > 1:
            raise UserError(
                f"got one process for {args.n_gpu} GPUs, expected one for each: torchrun --nproc-per-node=gpu"
            )
        if args.auto_find_batch_size:
            raise UserError("got auto_find_batch_size=True, expected False and a fixed per_device_train_batch_size")
        check_generations(args)

    def _use_one_process(self, index: int) -> None:
        """Let the Trainer see no other process. That with index 0 logs and saves."""
        if PartialState().distributed_type != DistributedType.NO:
            self._distributed.update(vars(PartialState()))
        set_processes(distributed_type=DistributedType.NO, num_processes=1)
        set_index(index)

    def train(self, trainer: Trainer, train: Callable[[], Any]) -> Any:
        """Call `train`, which is the training of a Trainer with this callback."""
        self._trainer = trainer
        restore = functools.partial(self._restore_callbacks, trainer, trainer._load_callback_state)
        with patched("transformers", trainer, _load_callback_state=restore):
            return self._follow_job(trainer, train) if self.uses_consensus else train()

    def _restore_callbacks(self, trainer: Trainer, restore_others: Callable[[], None]) -> None:
        """Take the options from a checkpoint. The Trainer would build a new callback, which knows no Trainer."""
        if trainer.args.restore_callback_states_from_checkpoint:
            stored = vars(trainer.state)["stateful_callbacks"].pop(type(self).__name__, {}).get("args", {})
            self.options |= {name: value for name, value in stored.items() if name != "stop"}
        restore_others()

    def _follow_job(self, trainer: Trainer, train: Callable[[], Any]) -> Any:
        self._check_arguments(trainer.args)
        self._use_one_process(int(os.environ.get("RANK", "0")))
        with JobCallback(self, trainer, self.is_divided) as job:
            result = train()
        if job.has_process_group:
            set_processes(**self._distributed)
        return result

    def is_divided(self, dataset: Any) -> bool:
        """Return whether a data set is the worker's own part. Evaluations use all their data."""
        evaluated = getattr(self._trainer and self._trainer.callback_handler.eval_dataloader, "dataset", None)
        return dataset is not evaluated

    def state(self) -> dict[str, Any]:
        """Leave distributed mode, so that the Trainer does not wrap the model in DDP.

        `Trainer.train()` asks its callbacks for their state between two actions that no event separates: it has divided
        the data among the processes, and it has not yet prepared the model.
        """
        if PartialState().distributed_type != DistributedType.NO:
            self._distributed.update(vars(PartialState()))
            set_processes(distributed_type=DistributedType.NO)
        options = {name: value for name, value in self.options.items() if not callable(value)}
        return {"args": options, "attributes": {}}

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the gossip job. From here on the Trainer sees a single process."""
        # The Trainer could not save if it continues from a checkpoint of a run without this callback.
        vars(state)["stateful_callbacks"].setdefault(type(self).__name__, {})
        if self.uses_consensus:
            return
        if self._output_folder is None:  # the callback was added later, or trains again
            self.on_init_end(args, state, control, **objects)
        if isinstance(objects["train_dataloader"], DataLoaderDispatcher) and args.world_size > 1:
            raise UserError(
                "got an iterable data set that one process reads for all, expected"
                " TrainingArguments(accelerator_config={'dispatch_batches': False})"
            )
        best, folder = state.best_model_checkpoint, Path(str(args.output_dir))
        # The best checkpoint may have been removed, and the folder may have had another name.
        if args.process_index and best and Path(best).is_dir() and Path(best).parent.resolve() != folder.resolve():
            # All workers continue from a checkpoint of worker 0, which may later delete its best one.
            state.best_model_checkpoint = str(shutil.copytree(best, folder / Path(best).name, dirs_exist_ok=True))
        batches = getattr(objects["train_dataloader"], "batch_sampler", None)
        keep_order(getattr(getattr(batches, "batch_sampler", None), "sampler", None), args.seed)
        set_processes(distributed_type=DistributedType.NO, num_processes=1, process_index=0, local_process_index=0)
        rank = self.join(objects["model"], [objects["optimizer"].optimizer], state.global_step, self.is_divided)
        self._pushes_to_hub, args.push_to_hub = args.push_to_hub, args.push_to_hub and rank == 0
        # The Trainer would keep loaders that divide the data among all workers, or that do not.
        self._persistent, args.dataloader_persistent_workers = args.dataloader_persistent_workers, False

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Leave the gossip job. The worker that saves has the consensus model."""
        if self.uses_consensus:
            return
        args.push_to_hub, args.dataloader_persistent_workers = self._pushes_to_hub, self._persistent
        args.output_dir, self._output_folder = self._output_folder, None
        if self.leave(own=args.load_best_model_at_end):  # otherwise messages would replace the best weights
            set_processes(**self._distributed)
        else:
            assert self.exchange is not None
            set_processes(process_index=0 if self.exchange.holds_consensus else 1)


def _let_callback_see_trainer() -> None:
    """Pass every training through the callback of its Trainer, because no event of a callback has the Trainer."""
    train = Trainer.train

    @functools.wraps(train)
    def train_with_callback(trainer: Trainer, *arguments: Any, **options: Any) -> Any:
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, GossipCallback):
                return callback.train(trainer, functools.partial(train, trainer, *arguments, **options))
        return train(trainer, *arguments, **options)

    patch("transformers", Trainer, train=train_with_callback)


_let_callback_see_trainer()
