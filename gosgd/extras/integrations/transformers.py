"""A callback that enables gossip in the transformers Trainer, under `gosgd run` or torchrun."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Literal

from gosgd.extras.integrations.callback_base import IndependentTraining, job_size, require
from gosgd.extras.run.patches.transformers import patch_transformers, restoring_callbacks_with
from gosgd.utils.errors import UserError

try:
    from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
    from transformers.trainer_callback import ExportableState
finally:
    require("transformers", ">=4.57,<6")


class GossipCallback(IndependentTraining, TrainerCallback, ExportableState):
    """Lets the workers of a `transformers.Trainer` train independently and exchange their weights by gossip.

        trainer = Trainer(model, args, train_dataset=data, callbacks=[GossipCallback(rho="auto")])

    The callback is optional under `gosgd run`. It lets the script set the gossip options, and be launched by torchrun.
    Evaluation and checkpoints use the averaged (consensus) weights, which all workers hold after `trainer.train()`.

    Args:
        stop: with `total`, fast workers take more steps if that is known to be safe. With `each`, all workers take the
            same number of steps. The default is `total` under `gosgd run`, and otherwise `each`.
        allow: the names of checks that should not stop this job, as in `run.allow`.
        options: the options of the method `gosgd`, such as `rho`.
    """

    _trainer: Trainer | None = None

    def __init__(
        self, *, stop: Literal["total", "each"] | None = None, allow: Sequence[str] = (), **options: Any
    ) -> None:
        super().__init__(stop=stop, allow=allow, **options)
        patch_transformers()

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Check that the Trainer's world size matches the job, and that each process uses at most one GPU."""
        if args.world_size != (workers := job_size()):
            raise UserError(
                f"TrainingArguments sees only {args.world_size} of {workers} processes; set use_cpu=True on a host"
                " without accelerators"
            )
        if args.n_gpu > 1:
            raise UserError(
                f"got one process for {args.n_gpu} GPUs, expected one process per GPU; start the script with torchrun"
                " --nproc-per-node=gpu"
            )

    def train(self, trainer: Trainer, train: Callable[[], Any]) -> Any:
        """Call `train` with gossip enabled. The patched `Trainer.train` calls this method."""
        self._trainer = trainer
        self._prepare()
        try:
            with restoring_callbacks_with(trainer, functools.partial(self._restore_callbacks, trainer)):
                return train()
        finally:
            self.abandon()

    def _restore_callbacks(self, trainer: Trainer, restore_others: Callable[[], None]) -> None:
        """Restore the options from a checkpoint in place, as the Trainer would replace this callback with a new one."""
        if trainer.args.restore_callback_states_from_checkpoint:
            stored = vars(trainer.state)["stateful_callbacks"].pop(type(self).__name__, {}).get("args", {})
            self.options |= {name: value for name, value in stored.items() if name != "stop"}
        restore_others()

    def is_divided(self, dataset: Any) -> bool:
        """Return whether a data set is sharded across the workers. Always True, as with DDP."""
        return True

    def state(self) -> dict[str, Any]:
        """Return the callback's options, which the Trainer stores in its checkpoints."""
        options = {name: value for name, value in self.options.items() if not callable(value)}
        return {"args": options, "attributes": {}}

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the gossip job."""
        # Without this entry, saving fails after resuming from a checkpoint that was written without this callback.
        vars(state)["stateful_callbacks"].setdefault(type(self).__name__, {})
        assert self._trainer is not None
        self._begin(self._trainer.model_wrapped, state.global_step)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Leave the gossip job."""
        self.wait_for_consensus()
