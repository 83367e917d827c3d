"""Schema of a run's configuration: name, seed, data, model, optimizer, exchange, regularizers, train and run."""

from collections.abc import Callable
from typing import Any, Literal, Self

from pydantic import Field, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic_core import PydanticKnownError

from gosgd.configs.component_registry import Custom
from gosgd.configs.schema_base import Config
from gosgd.gossip import METHODS
from gosgd.gossip.runtime.traits.base import MethodTraits
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.regularizers import REGULARIZERS
from gosgd.trainers.data import DATA
from gosgd.trainers.data.base import ImageConfig, split_options
from gosgd.trainers.data.normalization import GivenStatistics
from gosgd.trainers.data.sampling.sample_order import Sampling
from gosgd.trainers.data.text.text_dataset import TextConfig
from gosgd.trainers.data.text.token_sequences import NextTokenConfig
from gosgd.trainers.models import MODELS
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.trainers.monitor_options import MonitorOptions
from gosgd.trainers.optim.optimizers import OPTIMIZERS
from gosgd.trainers.run_options import RunOptions as RunOptions
from gosgd.trainers.tasks import TASKS
from gosgd.trainers.torch_settings.precision import PrecisionName
from gosgd.trainers.torch_settings.profiling import ProfileOptions
from gosgd.utils.errors import InvalidKeyError, UserError, describe


class Train(Config):
    """Training duration and options of the training step.

    Attributes:
        steps: training duration in optimizer steps per worker, on average (see `stop`); set this or `epochs`.
        epochs: training duration in epochs; set this or `steps`. In an epoch, all workers together draw each sample
            once, unless you change `sampling`.
        schedule_steps: the length of the learning rate schedule, if it differs from `steps`. The job skips or repeats
            positions, so that it runs through the whole schedule. `gosgd compare` sets it for its rows.
        epoch_steps: with `schedule_steps`, a loop's `worker.steps_per_epoch`; null: that of its data.
        stop: `total`: stop after workers x steps in total, so that fast workers make up for stragglers; the learning
            rate schedule, evaluations and checkpoints follow this total. `each`: every worker takes `steps` steps, as
            it always does with synchronous methods or independent models.
        precision: `bf16` and `fp16` enable mixed precision (weights stay float32); `tf32` allows TensorFloat-32; `fp32`
            forces full precision; `auto` keeps torch's settings.
        compile: compile the model with torch.compile; `reduce-overhead` also uses CUDA graphs, which help models with
            small kernels and need `grad_accum_steps: 1`.
        channels_last: store images and convolution weights in the memory format channels_last, which is faster on GPUs.
        cudnn_benchmark: set torch.backends.cudnn.benchmark, which selects the fastest convolution algorithms. It helps
            with fixed input shapes, but results are no longer bitwise reproducible.
        profile: steps to record with the PyTorch profiler, into profile/ in the run directory; null: no profiling.
        grad_accum_steps: gradient accumulation: the number of micro-batches per optimizer step.
        batch_multiplier: multiply the batch size of a loop's `worker.batches` by this. `gosgd compare` uses it to let
            one process compute the gradient of several.
        sampling: `once`: the workers divide each epoch, as under DDP, and its last step is padded. `distributed`: the
            same, but an incomplete last step is dropped. `sharded`: each worker reads one of M fixed shards per epoch.
            `independent`: each worker shuffles the whole set, as in the thesis; an epoch of the built-in trainer is
            then one pass of every worker.
        shard: number of FSDP2 processes per worker, for models that do not fit on one GPU. Results differ only through
            batch normalization, dropout and rounding.
        replicate: number of DDP processes per worker; the group exchanges one copy of the weights with other workers.
            Results differ only through batch statistics, dropout and rounding.
        find_unused_parameters: with `replicate`, let DDP allow parameters that get no gradient in a step. This adds
            overhead, and does not work with regularizers that have parameters.
        threads: number of CPU threads per process.
        clip: gradient clipping: the maximum global gradient norm; null: no clipping.
        clip_layers: per-layer gradient clipping: the maximum norm for each layer's weight and bias together; applied
            before `clip`.
        orthogonalize: replace the optimizer's update of each hidden weight matrix by its orthogonal factor, as Muon
            does, with any optimizer and method. It costs time in each step, and does not work with `shard`.
        orthogonalize_include: glob patterns of additional parameters or modules for `orthogonalize`.
        orthogonalize_exclude: glob patterns of parameters or modules that `orthogonalize` leaves alone.
        exchange_regularizer_state: exchange the moving averages of regularizers like weights; otherwise each worker
            keeps its own. Parameters that a regularizer learns are always exchanged.
        init_from: warm start from a run directory, its folder best/, or a weights file. Tensors that differ in name or
            shape are listed and keep their initialization.
        keep_encoding: reuse the classes, categories and normalization statistics of the run in `init_from`, instead of
            fitting them on the new training data; `auto`: for a table, as far as they fit it.
        freeze: glob patterns for the names of parameters or modules that are not trained.
        freeze_batch_norm: the batch normalization layers in `freeze`, or all if `freeze` is empty, stay in evaluation
            mode and keep their running statistics.
        monitor: keep the consensus model with the best held-out metric in best/, with optional early stopping. It
            is selected on validation data, and then scored on the test set.
    """

    alternatives = ("steps", "epochs")  # mutually exclusive options
    steps: int | None = Field(default=None, ge=1, le=10**15)
    epochs: float | None = Field(default=None, gt=0, le=10**9)
    schedule_steps: int | None = Field(default=None, ge=1, le=10**15)
    epoch_steps: int | None = Field(default=None, ge=1, le=10**15)
    stop: Literal["each", "total"] = "total"
    precision: PrecisionName = "auto"
    compile: bool | Literal["reduce-overhead"] = False
    channels_last: bool = False
    cudnn_benchmark: bool = False
    profile: ProfileOptions | None = None
    grad_accum_steps: int = Field(default=1, ge=1, le=1_000_000)
    batch_multiplier: int = Field(default=1, ge=1, le=1_000_000)
    sampling: Sampling = "once"
    shard: int = Field(default=1, ge=1)
    replicate: int = Field(default=1, ge=1)
    find_unused_parameters: bool = False
    threads: int = Field(default=1, ge=1, le=4096)
    clip: float | None = Field(default=None, gt=0)
    clip_layers: float | None = Field(default=None, gt=0)
    orthogonalize: bool = False
    orthogonalize_include: list[str] = Field(default_factory=list)
    orthogonalize_exclude: list[str] = Field(default_factory=list)
    exchange_regularizer_state: bool = False
    init_from: str | None = Field(default=None, min_length=1)
    keep_encoding: bool | Literal["auto"] = "auto"
    freeze: list[str] = Field(default_factory=list)
    freeze_batch_norm: bool = False
    monitor: MonitorOptions | None = None

    @property
    def processes(self) -> int:
        """Number of FSDP2 or DDP processes per worker."""
        return self.shard * self.replicate

    @property
    def processes_key(self) -> str:
        """Name of the option that sets the processes per worker, for error messages."""
        return "replicate" if self.replicate > 1 else "shard"

    def schedule_position(self, step: int) -> int:
        """Return the position in the learning rate schedule at which the job takes a step."""
        return step * self.schedule_steps // self.steps if self.schedule_steps and self.steps else step

    @model_validator(mode="after")
    def _check_schedule_length(self) -> Self:
        for key, needed in (("schedule_steps", "steps"), ("epoch_steps", "schedule_steps")):
            if getattr(self, key) is not None and getattr(self, needed) is None:
                raise InvalidKeyError(
                    (key,), f"got {getattr(self, key)} without train.{needed}, expected both; set it, or remove {key}"
                )
        return self

    @model_validator(mode="after")
    def _check_processes(self) -> Self:
        if self.shard > 1 and self.replicate > 1:
            raise UserError(
                f"got shard={self.shard} and replicate={self.replicate}, expected only one of them above 1; set the"
                " other to 1 (shard already includes data parallelism)"
            )
        return self

    @model_validator(mode="after")
    def _check_whole_matrices(self) -> Self:
        if self.orthogonalize and self.shard > 1:
            raise InvalidKeyError(
                ("orthogonalize",),
                f"got true with shard={self.shard}, expected false, because no process has a whole matrix; use"
                " optimizer.name=muon, which supports sharding, or train.replicate",
            )
        return self

    @model_validator(mode="after")
    def _check_cuda_graphs(self) -> Self:
        if self.compile == "reduce-overhead" and self.grad_accum_steps > 1:
            raise UserError(
                f"compile=reduce-overhead cannot be used with grad_accum_steps={self.grad_accum_steps}, because its"
                " CUDA graphs overwrite the accumulated gradients; use compile: true or grad_accum_steps=1"
            )
        return self


class LoopConfig(Custom):
    """A user's training loop, `name: "module:function"`. All other keys are arguments of the function."""

    name: str


_DONE_BY_LOOP = {
    "train.precision": "use torch.autocast in the loop",
    "train.compile": "use torch.compile in the loop",
    "train.channels_last": "convert the model and the inputs in the loop",
    "train.shard": "the loop builds its model unsharded; use train.replicate, or FSDP2 with gosgd.attach",
    "train.clip": "clip the gradients in the loop",
    "train.clip_layers": "clip the gradients in the loop",
    "train.keep_encoding": "the loop encodes its own data",
    "train.freeze": "set requires_grad before worker.attach",
    "train.freeze_batch_norm": "put these layers into evaluation mode in the loop",
    "run.eval_samples": "choose the samples in the function `evaluate`, or in eval_data",
}
"""The built-in trainer's keys, and why a `loop` job rejects them."""


class RunConfig(Config):
    """Configuration of a run.

    Attributes:
        loop: your own training loop, `{name: "module:function", option: ...}`, in place of the sections `data`,
            `model`, `task`, `optimizer` and `regularizers`.
        task: loss and metrics; null: `classification` or `language_model`, depending on the data.
        seed: random seed for the initial weights, the order of the samples, and the times and receivers of messages.
        simulate: step times and network of a simulated cluster; null for wall-clock time.
    """

    name: str = Field(pattern=r"^[\w.-]+$")
    seed: int = Field(default=0, ge=0, lt=2**31)
    loop: LoopConfig | None = None
    data: DATA.field(optional=True) = Field(default=None, validate_default=True)  # type: ignore[valid-type]
    task: TASKS.field(optional=True) = None  # type: ignore[valid-type]
    model: MODELS.field(optional=True) = Field(default=None, validate_default=True)  # type: ignore[valid-type]
    optimizer: OPTIMIZERS.field(optional=True) = Field(default=None, validate_default=True)  # type: ignore[valid-type]
    exchange: METHODS.field()  # type: ignore[valid-type]
    regularizers: list[REGULARIZERS.field()] = Field(default_factory=list)  # type: ignore[valid-type]
    train: Train
    run: RunOptions = RunOptions()
    simulate: SimulateConfig | None = None

    @field_validator("name", mode="wrap")
    @classmethod
    def _explain_name_pattern(cls, name: Any, validate: Callable[[Any], str]) -> str:
        try:
            return validate(name)
        except ValidationError:
            if not isinstance(name, str):
                raise
            raise UserError(
                f"got {describe(name)}, expected only letters, digits, underscores, dots and hyphens, because it names"
                " the run directory; use a name such as my_run, or set run.dir for a path"
            ) from None

    @field_validator("loop", mode="before")
    @classmethod
    def _explain_loop_section(cls, loop: Any) -> Any:
        if isinstance(loop, str):
            raise UserError(f"got {describe(loop)}, expected a mapping; write loop: {{name: {describe(loop)}}}")
        return loop

    @field_validator("data", "task", "model", "optimizer", "regularizers")
    @classmethod
    def _check_built_in_section(cls, section: Any, info: ValidationInfo) -> Any:
        if info.data.get("loop") and section:
            raise UserError(
                "got this section beside `loop`, expected none, because the loop's function builds its own; remove it,"
                " and pass its settings as options of `loop`"
            )
        has_loop = info.data.get("loop", True)  # an invalid section is left out, and has its own error
        if section is None and info.field_name != "task" and not has_loop:
            raise PydanticKnownError("missing")
        return section

    @model_validator(mode="after")
    def _check_keys_of_loop(self) -> Self:
        if self.loop is None:
            for name in ("epoch_steps", "batch_multiplier"):
                if (value := getattr(self.train, name)) != Train.model_fields[name].default:
                    raise InvalidKeyError(("train", name), f"got {value}, expected no such key without `loop`")
            return self
        for key, advice in _DONE_BY_LOOP.items():
            section_name, name = key.split(".")
            section = getattr(self, section_name)
            default = type(section).model_fields[name].get_default(call_default_factory=True)
            if (value := getattr(section, name)) != default and value is not False:
                raise InvalidKeyError(
                    (section_name, name), f"got {describe(value)}, expected no such key with `loop`: {advice}"
                )
        return self

    @property
    def held_out(self) -> Any:
        """The split that the job evaluates. It is None if a loop or a data function chooses by itself."""
        return self.data.held_out if self.loop is None else self.loop.options().get("held_out")

    def require_built_in_trainer(self) -> None:
        if self.loop is not None:
            raise UserError(
                f"got a job with the loop {self.loop.path}, expected the sections `data` and `model`, because a loop's"
                " data and model exist only while it runs; get its weights with open_run(RUN).load_model(model=...)"
            )

    @field_validator("task", mode="before")
    @classmethod
    def _infer_task_name(cls, task: Any, info: ValidationInfo) -> Any:
        """Infer a missing `task.name` from the data, so that users can set just `task.label_smoothing=0.1`."""
        if not isinstance(task, dict) or "name" in task:
            return task
        name = "language_model" if isinstance(info.data.get("data"), NextTokenConfig) else "classification"
        return {"name": name, **task} if task else None

    @model_validator(mode="after")
    def _use_tokenizer_of_model(self) -> Self:
        data, model = self.data, self.model
        if isinstance(data, TextConfig) and isinstance(model, PretrainedConfig) and data.tokenizer is None:
            trust_remote_code = data.trust_remote_code or model.trust_remote_code
            data_config = data.model_copy(update={"tokenizer": model.path, "trust_remote_code": trust_remote_code})
            object.__setattr__(self, "data", data_config)  # mutating the frozen config is safe during validation
        return self

    @property
    def has_pretrained_image_model(self) -> bool:
        """Whether the run fine-tunes a transformers model on a built-in image dataset."""
        return isinstance(self.model, PretrainedConfig) and isinstance(self.data, ImageConfig)

    @model_validator(mode="after")
    def _use_normalization_of_model(self) -> Self:
        if self.has_pretrained_image_model and "normalize" not in self.data.model_fields_set:
            data_config = self.data.model_copy()  # pydantic's `model_copy(update=)` would mark the field user-set
            object.__setattr__(data_config, "normalize", GivenStatistics(model=self.model.path))
            object.__setattr__(self, "data", data_config)
        return self

    @model_validator(mode="after")
    def _select_on_validation_data(self) -> Self:
        if self.train.monitor is not None and self.data is not None and "held_out" not in self.data.model_fields_set:
            data_config = self.data.model_copy()  # the key must stay unset, so that a resumed run keeps its own value
            object.__setattr__(data_config, "held_out", "validation")
            object.__setattr__(self, "data", data_config)
        return self

    @model_validator(mode="after")
    def _check_monitor(self) -> Self:
        evaluates_each_epoch = self.loop is not None and self.train.epochs is not None
        if self.train.monitor is not None and not (self.run.eval_every or evaluates_each_epoch):
            raise InvalidKeyError(
                ("train", "monitor"),
                "got run.eval_every=0, expected periodic evaluations to select the best model; set run.eval_every"
                " above 0",
            )
        return self

    @model_validator(mode="after")
    def _check_workers(self) -> Self:
        self.run.check_workers()
        return self


def evaluates_local_models(run: RunConfig) -> bool:
    """Return whether each worker also evaluates its own, unaveraged model.

    Call this after loading the data. Otherwise it may import the user's dataset module before the RNG is seeded.
    """
    return split_options(run.data).partition is not None if run.run.eval_local is None else run.run.eval_local


def get_method_options(run: RunConfig) -> Any:
    """Return the options of the run's weight synchronization algorithm (`exchange.method`), with defaults filled in."""
    return METHODS.get(run.exchange.method).Options.of(**options(run.exchange, "method"))


def get_method_traits(run: RunConfig) -> MethodTraits:
    """Return how the workers of the run's `exchange.method` are started, connected and restarted."""
    return METHODS.traits(run.exchange.method, get_method_options(run))


def options(config: Any, key: str = "name") -> dict[str, Any]:
    """Return a config section as keyword arguments, without the field `key`, which names the class to build."""
    return {name: value for name, value in dict(config).items() if name != key}
