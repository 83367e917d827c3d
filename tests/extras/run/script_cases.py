"""The scripts in cases/, and what is expected of each."""

from dataclasses import dataclass

BY_SPEED, EQUAL = "by speed", "equal"


@dataclass(frozen=True)
class Case:
    """One way to run a script.

    Attributes:
        script: name of a file in cases/, without `.py`.
        steps: the `--steps` mode that `gosgd run` must choose.
        models: the files with the final models.
        best: the file with the best model.
        starts: the arguments of each launch of the script; all launches share one folder.
        trainings: how many training runs one launch contains.
        ends_inside_epoch: whether the last epoch is incomplete.
        meets_inside_epoch: whether the ranks evaluate together inside an epoch, so that none can run far ahead.
        twin: the DDP script to compare with, if this one uses gosgd itself.
    """

    script: str
    steps: str
    models: tuple[str, ...] = ("model.pt",)
    best: str | None = None
    starts: tuple[tuple[str, ...], ...] = ((),)
    trainings: int = 1
    ends_inside_epoch: bool = False
    meets_inside_epoch: bool = False
    twin: str | None = None

    @property
    def name(self):
        return "_".join([self.script, *(word.lstrip("-") for word in self.starts[0] if word.startswith("--"))])


_TRAINER, _LIGHTNING = ("saved/model.safetensors",), ("model.ckpt",)
_CASES = [
    Case("loop_epochs", BY_SPEED, best="best.pt"),
    Case("loop_one_cycle", BY_SPEED),
    Case("loop_warmup_and_scaler", BY_SPEED),
    Case("loop_logged_loss", BY_SPEED),
    Case("loop_compiled", BY_SPEED),
    Case("loop_gan", BY_SPEED),
    Case("loop_collectives", BY_SPEED),
    Case("loop_frozen_batch_norm", BY_SPEED),
    Case("loop_loader_processes", BY_SPEED),
    Case("loop_loader_processes", BY_SPEED, starts=(("--persistent",),)),
    Case("loop_buckets", BY_SPEED),
    Case("loop_plateau", BY_SPEED),
    Case("loop_snapshot", BY_SPEED, starts=(("2",), ("4",))),
    Case("loop_folds", BY_SPEED, ("fold-0.pt", "fold-1.pt"), trainings=2),
    Case("loop_fixed_range", EQUAL, best="best.pt"),
    Case("loop_rate_by_hand", EQUAL),
    Case("loop_counter_breaks", EQUAL, ends_inside_epoch=True),
    Case("loop_counter_evaluates", EQUAL, meets_inside_epoch=True),
    Case("loop_accumulation", EQUAL),
    Case("loop_mean_over_loader", EQUAL),
    Case("loop_gather", EQUAL, meets_inside_epoch=True),
    Case("loop_stream", EQUAL),
    Case("loop_overlapping_shares", EQUAL),
    Case("accelerate_epochs", BY_SPEED, best="best.pt"),
    Case("accelerate_counter_breaks", EQUAL, ends_inside_epoch=True),
    Case("trainer_epochs", BY_SPEED, _TRAINER, best=_TRAINER[0]),
    Case("trainer_steps", BY_SPEED, _TRAINER, ends_inside_epoch=True, meets_inside_epoch=True),
    Case("trainer_early_stopping", BY_SPEED, _TRAINER),
    Case("lightning_epochs", BY_SPEED, _LIGHTNING, best="best.ckpt"),
    Case("lightning_intervals", BY_SPEED, _LIGHTNING, ends_inside_epoch=True, meets_inside_epoch=True),
    Case("lightning_buckets", BY_SPEED, _LIGHTNING),
    Case("lightning_changing_data", BY_SPEED, _LIGHTNING),
    Case("lightning_manual", EQUAL, _LIGHTNING, ends_inside_epoch=True),
    Case("lightning_manual", EQUAL, _LIGHTNING, starts=(("--accumulate",),)),
    Case("lightning_lr_find", BY_SPEED, _LIGHTNING, trainings=2),
    Case("lightning_folds", BY_SPEED, ("fold-0.ckpt", "fold-1.ckpt"), trainings=2),
    Case("old_job_sampler", BY_SPEED, twin="loop_one_cycle"),
    Case("old_trainer_callback", BY_SPEED, _TRAINER, twin="trainer_epochs"),
    Case("old_lightning_callback", BY_SPEED, _LIGHTNING, twin="lightning_epochs"),
]
CASES = {case.name: case for case in _CASES}
