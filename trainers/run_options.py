"""Options of the section `run`."""

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from gosgd.configs.schema_base import Config
from gosgd.utils.checks import check_names
from gosgd.utils.errors import UserError

_DEFAULT_MAX_WORKERS, MAX_WORKERS = 64, 1024


class RunOptions(Config):
    """Run directory, worker processes, and intervals of metrics, checkpoints and evaluations.

    Attributes:
        dir: run directory; runs/NAME by default.
        workers: number of workers to start; the command line can override it.
        nodes: number of nodes among which `gosgd launch` divides the workers. It then needs no layout on its command
            line, and rejects a different one. `gosgd compare` sets this to the cluster that it has compared.
        device: `auto`: each worker uses one GPU of its host, or the CPU if there is none; `cpu`: always the CPU;
            `cuda`: like `auto`, but training without a usable GPU is an error.
        workers_per_device: number of workers that share a GPU; `auto`: distribute the workers evenly over all GPUs.
        max_workers: maximum number of workers alive at the same time. The default grows to `workers`.
        restarts: fault tolerance: maximum consecutive restarts of a failed worker. The count resets after a minute
            without a crash, once training has passed all earlier crash points.
        grace_s: graceful shutdown: seconds that workers get to save a checkpoint after SIGTERM, SIGUSR2 or Ctrl-C
            before they are killed.
        log_every: logging interval for metrics, in steps.
        checkpoint_every: `auto`: save checkpoints by the clock, every 1 to 15 minutes unless that costs more than 2% of
            the time; a number: the interval in global steps (the mean step count of the workers); 0: only at the end.
        eval_every: global steps between evaluations of the consensus model; 0: only at the end.
        eval_at_start: also evaluate the initial weights; null: if they come from transformers or `train.init_from`.
        eval_local: also evaluate each worker's local model, and report the means as `local_accuracy`, `local_loss` and
            so on; null: only with `data.partition`.
        eval_test: after a run with `held_out: validation`, score the best model, or else the final one, on the test
            set; null: only with `train.monitor`.
        eval_samples: maximum number of test samples in evaluations during training, which delay the evaluating worker;
            null: all. The final model is evaluated on all.
        tensorboard: also write the metrics for TensorBoard.
        loggers: additional metric loggers: `wandb`, `mlflow`, or a function `package.module:name`.
        allow: names of the checks that should not stop this job, such as `public_address`.
    """

    dir: str | None = None
    workers: int = Field(default=1, ge=1)
    nodes: int | None = Field(default=None, ge=1)
    device: Literal["auto", "cpu", "cuda"] = "auto"
    workers_per_device: Literal["auto"] | Annotated[int, Field(ge=1)] = "auto"
    max_workers: int = Field(default=_DEFAULT_MAX_WORKERS, ge=1, le=MAX_WORKERS)
    restarts: int = Field(default=3, ge=0)
    grace_s: float = Field(default=30.0, gt=0)
    log_every: int = Field(default=50, ge=1)
    checkpoint_every: Literal["auto"] | Annotated[int, Field(ge=0)] = "auto"
    eval_every: int = Field(default=0, ge=0)
    eval_at_start: bool | None = None
    eval_local: bool | None = None
    eval_test: bool | None = None
    eval_samples: int | None = Field(default=None, ge=1)
    tensorboard: bool = True
    loggers: list[str] = Field(default_factory=list)
    allow: Annotated[list[str], BeforeValidator(check_names)] = Field(default_factory=list)

    @property
    def capacity(self) -> int:
        """Maximum number of workers: a user-defined `max_workers`, or else the larger of its default and `workers`."""
        if self.max_workers != _DEFAULT_MAX_WORKERS:
            return self.max_workers
        return max(self.workers, _DEFAULT_MAX_WORKERS)

    def check_workers(self) -> None:
        if not 1 <= self.workers <= MAX_WORKERS:
            raise UserError(f"got {self.workers} workers, expected 1 to {MAX_WORKERS}")
        if self.workers > self.capacity:
            raise UserError(
                f"got {self.workers} workers, expected at most run.max_workers = {self.max_workers}; raise"
                " run.max_workers or use fewer workers"
            )
