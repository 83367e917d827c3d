"""Gossip in `transformers.Trainer`: one callback."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any, ClassVar

from gosgd.configs.errors import UserError
from gosgd.configs.patches import patch
from gosgd.trainers.integrations.callback_base import IndependentTraining, keep_order, require

try:
    from accelerate.data_loader import DataLoaderDispatcher
    from accelerate.state import AcceleratorState, PartialState
    from accelerate.utils import DistributedType
    from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
    from transformers.trainer_callback import ExportableState
finally:
    require("transformers", ">=4.57,<6")


def _set_processes(**values: Any) -> None:
    """Change what Accelerate and the Trainer know about the processes of the job."""
    patch("accelerate", PartialState(), **values)  # all instances share their attributes
    AcceleratorState()  # copies them


class GossipCallback(IndependentTraining, TrainerCallback, ExportableState):
    """Lets the workers of a `transformers.Trainer` train independently and exchange their weights by gossip.

        trainer = Trainer(model, args, train_dataset=data, callbacks=[GossipCallback(rho="auto")])

    Start the script with torchrun. Inside `trainer.train()` each worker trains its own model on its share of the data
    and saves checkpoints in its own folder. After `trainer.train()` all workers have the consensus model, and
    `trainer.evaluate()` and `trainer.save_model()` work as with DDP.

    Args:
        options: the options of the method `gosgd`, such as `rho`.
    """

    _distributed: ClassVar[dict[str, Any]] = {}
    """Attributes of PartialState outside of `trainer.train()`; empty for a single process."""
    _output_folder: str | None = None
    """The folder that the user has chosen, while `args` contains the one of this worker."""

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Check the arguments and choose this worker's output folder."""
        _set_processes(**self._distributed)
        own = f"/worker-{args.process_index}" if args.process_index else ""
        # The Trainer may create the callback a second time.
        self._output_folder = str(args.output_dir).removesuffix(own)
        kind = args.distributed_state.distributed_type
        if kind in (DistributedType.FSDP, DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM):
            raise UserError(
                f"got TrainingArguments for {kind.value}, expected a whole model on each worker: remove them"
            )
        if args.world_size != (workers := int(os.environ.get("WORLD_SIZE", "1"))):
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
        args.output_dir = self._output_folder + own

    def state(self) -> dict[str, Any]:
        """Leave distributed mode, so that the Trainer does not wrap the model in DDP.

        `Trainer.train()` asks its callbacks for their state between two actions that no event separates: it has divided
        the data among the processes, and it has not yet prepared the model.
        """
        if PartialState().distributed_type != DistributedType.NO:
            self._distributed.update(vars(PartialState()))
            _set_processes(distributed_type=DistributedType.NO)
        return {"args": {name: value for name, value in self.options.items() if not callable(value)}, "attributes": {}}

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the gossip job. From here on the Trainer sees a single process."""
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
        # The Trainer could not save if it continues from a checkpoint of a run without this callback.
        vars(state)["stateful_callbacks"].setdefault(type(self).__name__, {})
        _set_processes(distributed_type=DistributedType.NO, num_processes=1, process_index=0, local_process_index=0)
        rank = self.join(objects["model"], [objects["optimizer"].optimizer], state.global_step)
        self._pushes_to_hub, args.push_to_hub = args.push_to_hub, args.push_to_hub and rank == 0
        # The Trainer would keep loaders that divide the data among all workers, or that do not.
        self._persistent, args.dataloader_persistent_workers = args.dataloader_persistent_workers, False

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Leave the gossip job. The worker that saves has the consensus model."""
        args.push_to_hub, args.dataloader_persistent_workers = self._pushes_to_hub, self._persistent
        args.output_dir, self._output_folder = self._output_folder, None
        if self.leave(own=args.load_best_model_at_end):  # otherwise messages would replace the best weights
            _set_processes(**self._distributed)
        else:
            assert self.exchange is not None
            _set_processes(process_index=0 if self.exchange.holds_consensus else 1)
