"""Options of the `matrix` exchange method, and validation of its topology."""

import contextlib
import itertools
import math
import os
from collections.abc import Callable, Generator, Sequence
from datetime import timedelta
from fractions import Fraction
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import (
    ConfigDict,
    Field,
    PlainSerializer,
    PrivateAttr,
    SkipValidation,
    field_validator,
    model_serializer,
    model_validator,
)

from gosgd.gossip.communication_matrices import Matrix, Mix, PushSumMix, Schedule, SyncMixing, matrix_at
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.methods.method_config import CollectiveConfig, MethodConfig
from gosgd.gossip.methods.overlapping import check_overlap
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.periods import MAX_MIXING_OPS, ScheduleEndedError
from gosgd.gossip.rules import DiLoCo, UpdateRule
from gosgd.gossip.rules.execution.loading import (
    NO_TRACE_MESSAGE,
    check_matrix,
    check_streaming,
    create_rule,
    is_rule_spec,
    overrides,
)
from gosgd.gossip.runtime.devices.transfer_pipeline import scratch_copies
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S
from gosgd.gossip.schedules import mixing, sources
from gosgd.gossip.schedules.graphs import GRAPH_NAMES
from gosgd.gossip.schedules.sources import FixedMatrices, MatrixFunction
from gosgd.gossip.schedules.streaming import MAX_BLOCKS
from gosgd.utils.errors import UserError, describe

NUM_CHECKED_OPS = 200
_MAX_SEARCHED_OPS = 100_000
"""Number of initial mixing matrices that are analyzed to check that the workers' models converge to their mean."""
_NUM_PRECHECKED_EXCHANGES = 8
_MAX_DELAYED_MOMENTUM = 0.5
SEED_ADVICE = "draw random matrices from np.random.default_rng([seed, step]), with the same seed on all workers"
_RESERVED_KEYS = ("seed", "job", "model", "process_group")
_FORWARDABLE_OPTIONS = {
    "rule": None,
    "local": None,
    "overlap_steps": 0,
    "blocks": 1,
    "compress": None,
    "timeout_s": COLLECTIVE_TIMEOUT_S,
}
"""Options (with defaults) that gosgd passes on instead of applying, if the user's topology function accepts them."""


def check_overlapped_matrix(move: Mix) -> None:
    """Reject a mixing matrix with central weights, because `overlap_steps` can only mix the workers' weights."""
    if move.uses_center:
        workers = len(move.rows) - 1
        raise UserError(
            f"got overlap_steps with a matrix that has central weights, expected a {workers} x {workers} matrix,"
            " because only the workers' weights are mixed in the background; set overlap_steps to 0"
        )


def check_streamed_matrix(move: Mix) -> None:
    """Reject a mixing matrix that cannot be applied block by block."""
    if move.uses_center:
        workers = len(move.rows) - 1
        raise UserError(
            f"got blocks with a matrix that has central weights, expected a {workers} x {workers} matrix, because only"
            " the workers' weights are streamed; set blocks to 1"
        )
    if isinstance(move, PushSumMix):
        raise UserError(
            "got blocks with a push-sum matrix, expected rows that sum to 1, because push-sum would need a learning"
            " rate per block; set blocks to 1"
        )


def check_compressed_matrix(move: Mix) -> None:
    """Reject a mixing matrix under which the rounding errors that the workers keep would move the mean."""
    if move.uses_center or isinstance(move, PushSumMix):
        workers = len(move.rows) - 1
        raise UserError(
            f"got compress with {'central weights' if move.uses_center else 'a push-sum matrix'}, expected a {workers}"
            f" x {workers} matrix whose rows sum to 1, because only differences between workers are mixed; remove"
            " compress"
        )


class MatrixConfig(OverlappingConfig):
    """Options of `matrix`, synchronous gossip on any topology. Additional keys go to a custom topology function.

    Attributes:
        schedule: the topology: a graph name such as `ring`, a `.npy`, `.csv` or `.txt` file of mixing matrices, an
            edge list, or `package.module:function`; in Python also a function, an array or a networkx graph.
        tau: communication period: local steps between two exchanges. With 2.5, there are two exchanges in five steps.
        rule: an update rule, as `module:Class` or as `{name: module:Class, ...}` with its options; in Python also a
            class or an instance.
        overlap_steps: local steps during which an exchange runs in the background, from 0 (blocking) to `tau`.
        blocks: number of equal parts of the weights, which are exchanged at evenly spaced steps of the period.
        compress: the compressor of the weights, such as `int8` or `modulo`, or of what a rule passes to `mix`.
    """

    model_config = ConfigDict(extra="allow")
    # Not carried over when `exchange.method=matrix` overrides another method, because GoSGD's rules use other hooks.
    not_inherited: ClassVar[tuple[str, ...]] = ("rule",)
    method: Literal["matrix"] = "matrix"
    schedule: Any = "ring"
    tau: int | float = Field(default=1, ge=1)
    rule: Any = None
    # Skip pydantic validation: these may be forwarded to the user's schedule function, which can accept any type.
    local: Annotated[list[str] | None, SkipValidation, PlainSerializer(lambda value: value)] = None
    overlap_steps: Annotated[int, SkipValidation, PlainSerializer(lambda value: value)] = 0
    blocks: Annotated[int, SkipValidation, PlainSerializer(lambda value: value)] = 1
    timeout_s: Annotated[float, SkipValidation, PlainSerializer(lambda value: value)] = COLLECTIVE_TIMEOUT_S
    _seed: int = PrivateAttr(0)

    @field_validator("schedule")
    @classmethod
    def _check_type(cls, schedule: Any) -> Any:
        if isinstance(schedule, os.PathLike):
            return os.fspath(schedule)
        if not callable(schedule) and not isinstance(schedule, str) and not sources.is_explicit_topology(schedule):
            raise UserError(f"got {describe(schedule)}, expected a graph such as ring, a file or 'module:function'")
        return schedule

    @model_validator(mode="after")
    def _check_extra_keys(self) -> Self:
        for key in _RESERVED_KEYS:
            if key in (self.model_extra or {}):
                hint = "; a parameter `seed` without a default gets the seed of the job" if key == "seed" else ""
                raise UserError(
                    f"got the key {key!r}, which gosgd uses itself, expected another name for this option of the"
                    f" schedule function{hint}"
                )
        return self

    # Omit unset options when the config is copied, or their defaults would be passed to the user's topology function.
    def __iter__(self) -> Generator[tuple[str, Any]]:
        return ((key, value) for key, value in super().__iter__() if not self._is_unset(key))

    @model_serializer(mode="wrap")
    def _without_unset_keys(self, serialize: Callable[[Self], dict[str, Any]]) -> dict[str, Any]:
        return {key: value for key, value in serialize(self).items() if not self._is_unset(key)}

    def _is_unset(self, key: str) -> bool:
        return (
            key in _FORWARDABLE_OPTIONS
            and key not in self.model_fields_set
            and getattr(self, key) == _FORWARDABLE_OPTIONS[key]
        )

    def _is_schedule_argument(self, key: str) -> bool:
        if self._is_unset(key) or not sources.takes_option(self.schedule, key):
            return False
        return key != "rule" or not is_rule_spec(self.rule)

    def message_compression(self) -> Compression | None:
        return None if self._is_schedule_argument("compress") else super().message_compression()

    def local_patterns(self) -> list[str]:
        if self._is_schedule_argument("local"):
            return []
        return MethodConfig.of(local=self.local).local_patterns()

    def exchange_delay(self) -> int:
        if self._is_schedule_argument("overlap_steps"):
            return 0
        if type(self.overlap_steps) is not int or self.overlap_steps < 0:
            raise UserError(f"overlap_steps: got {describe(self.overlap_steps)}, expected an integer from 0 to tau")
        return self.overlap_steps

    def streamed_blocks(self) -> int:
        if self._is_schedule_argument("blocks"):
            return 1
        if type(self.blocks) is not int or not 1 <= self.blocks <= MAX_BLOCKS:
            raise UserError(f"blocks: got {describe(self.blocks)}, expected an integer from 1 to {MAX_BLOCKS}")
        return self.blocks

    def collective_timeout(self) -> timedelta | None:
        if self._is_schedule_argument("timeout_s"):
            return None
        return CollectiveConfig.of(timeout_s=self.timeout_s).collective_timeout()

    def copies(self, dimension: int) -> float:
        if self.exchange_delay() or self.block_rule():
            return super().copies(dimension)
        return scratch_copies(dimension, self._blocks_per_round())

    def update_rule(self) -> UpdateRule | None:
        if self.rule is None or self._is_schedule_argument("rule"):
            return None
        rule = create_rule(self.rule)
        if not hasattr(rule, "tau"):  # a rule may define its own `tau` with another meaning, as FedAdam does
            rule.tau = self.tau
        return rule

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": 1 / rate}

    def exchange_rate(self, workers: int) -> float:
        """Return the exchanges per step, 1 / tau. This is an upper bound, since a topology function may skip some."""
        return 1 / self.tau

    def with_seed(self, seed: int) -> Self:
        seeded_config = self.model_copy()
        seeded_config._seed = seed
        return seeded_config

    @property
    def is_built_in(self) -> bool:
        """Whether the topology is a built-in graph, such as `ring`."""
        return isinstance(self.schedule, str) and self.schedule in GRAPH_NAMES

    def check(self, workers: int) -> None:
        """Validate the topology and update rule, without calling a user's topology function, which may be stateful."""
        rule = self.update_rule()
        for key in self.model_extra or ():
            if sources.takes_option(self.schedule, key):
                continue
            if rule and sources.takes_option(type(rule), key):
                raise UserError(
                    f"got {key} directly under exchange, expected it among the rule's options: exchange.rule.{key}"
                )
            if hint := self.unknown_key_hint(key):
                raise UserError(f"got unknown key {key!r}, expected an option of matrix or of its topology{hint}")
        source = self._load_matrix_source(workers)
        self.local_patterns()
        self.collective_timeout()
        if self.exchange_delay() or self.streamed_blocks() > 1:
            check_overlap(self, self._build_sync_mixing(source).rate)
            if rule is not None:
                check_streaming(rule, overlaps=self.exchange_delay() > 0)
        self.check_compression()
        if rule is not None and self.trace != "off":
            raise UserError(NO_TRACE_MESSAGE)
        if isinstance(source, FixedMatrices):
            self._check_matrices(source.moves, rule)

    def option_warnings(self) -> list[str]:
        """Return a warning for each option that does not have its usual effect."""
        warnings = [
            f"`{key}` is passed to the function {sources.schedule_name(self.schedule)}, and gosgd does not apply it;"
            f" for exchange.{key}, the function must have neither a parameter `{key}` nor **kwargs"
            for key in _FORWARDABLE_OPTIONS
            if self._is_schedule_argument(key)
        ]
        if self.exchange_delay() > 1 and (rule := self.update_rule()) is not None and overrides(rule, "gradient"):
            warnings.append(
                f"`gradient` of the rule {type(rule).__name__} shares the state with `exchange` and waits for it, so"
                f" only one of the {self.exchange_delay()} overlap_steps hides the transfer"
            )
        return warnings

    def matrix(self, step: int, workers: int) -> Matrix | None:
        """Return the mixing matrix applied after a step, shape [M + 1, M + 1], or None if there is no exchange.

        Raises:
            UserError: the user's matrix is invalid.
        """
        return matrix_at(self.exchanges(workers), step, workers)

    def exchanges(self, workers: int) -> Schedule:
        """Return the schedule in which all workers apply the next mixing matrix every `tau` steps."""
        return [self._build_sync_mixing(self._load_matrix_source(workers))]

    def warnings(self, workers: int) -> list[str]:
        """Scan the schedule for problems that would prevent the workers from converging to their mean.

        This calls the possibly stateful schedule function, so do not use it in a process that will train.

        Raises:
            UserError: the first matrix is invalid.
        """
        source, problems = self._load_matrix_source(workers), []
        self._check_first_matrices(source)
        if self.is_built_in or workers == 1:
            return self._momentum_warnings(workers)
        if isinstance(source, FixedMatrices) and any(mixing_op.uses_center for mixing_op in source.moves):
            problems.append(
                f"the matrix has {workers + 1} rows for {workers} workers, so the first is the central variable"
            )
        if isinstance(source, MatrixFunction) and "tau" in source.parameters and self.tau != 1:
            problems.append(
                f"the topology function is called every {self.tau:g} steps; exchange.tau is not passed to it, so its"
                " own `tau` keeps its default"
            )
        try:
            rule = self._build_sync_mixing(source)
            # Check more matrices before warning, because a rarely used edge may still connect the graph.
            if _is_deterministic(source) and mixing.convergence_warnings(rule.search(NUM_CHECKED_OPS)):
                problems += mixing.convergence_warnings(rule.search(MAX_MIXING_OPS))
        except UserError as error:  # only warn, because the job may end before the invalid matrix
            return [str(error)]
        name = sources.schedule_name(self.schedule)
        return self._momentum_warnings(workers) + [f"{name}: {text}" for text in problems]

    def _momentum_warnings(self, workers: int) -> list[str]:
        """A rule has the options that it was constructed with, so unlike the method `diloco` it cannot adapt."""
        compression, rule = self.message_compression(), self.update_rule()
        momentum = getattr(rule, "outer_momentum", 0) if isinstance(rule, DiLoCo) else 0
        if workers == 1 or compression is None or momentum <= _MAX_DELAYED_MOMENTUM or not compression.delays_updates:
            return []
        return [
            f"the rule's outer_momentum={momentum} amplifies the updates that compress={compression.name} delays, so"
            " training may converge poorly; set outer_momentum: 0 and outer_lr: 1, as method: diloco does by default"
        ]

    def find_separation(self, workers: int, seed: int, steps: int | None = None) -> str | None:
        if self.is_built_in or workers == 1:
            return None
        rule = self._build_sync_mixing(self.with_seed(seed)._load_matrix_source(workers))
        find = mixing.find_separation if self.rule is None else mixing.find_missing_path  # a rule may average by itself
        problem = None
        if rule.period is not None:
            problem = find(rule.search(NUM_CHECKED_OPS))
        elif steps:
            with contextlib.suppress(UserError):  # the job may end before an invalid matrix
                if find(rule.search(NUM_CHECKED_OPS)):
                    exchanges = rule.search(max(MAX_MIXING_OPS, min(steps, _MAX_SEARCHED_OPS)))
                    problem = find(exchanges) if (exchanges.searched or 0) >= steps else None
        return problem and f"{sources.schedule_name(self.schedule)}: {problem}"

    def _check_first_matrices(self, source: FixedMatrices | MatrixFunction) -> None:
        """Validate the first few mixing matrices, so that errors appear before the workers are launched."""
        mixing_ops, rule = [source(0)], self.update_rule()
        if self.block_rule() or self.exchange_delay() or self.streamed_blocks() > 1:
            with contextlib.suppress(UserError):  # the job may end before an invalid matrix
                mixing_ops.extend(map(source, range(1, _NUM_PRECHECKED_EXCHANGES)))
        self._check_matrices([mixing_op for mixing_op in mixing_ops if mixing_op is not None], rule)

    def _check_matrices(self, mixing_ops: Sequence[Mix], rule: UpdateRule | None) -> None:
        for mixing_op in mixing_ops:
            if rule is not None:
                check_matrix(rule, mixing_op, mixing_ops[0])
            elif self.message_compression():
                check_compressed_matrix(mixing_op)
            elif self.streamed_blocks() > 1:
                check_streamed_matrix(mixing_op)
            elif self.exchange_delay():
                check_overlapped_matrix(mixing_op)

    def _load_matrix_source(self, workers: int) -> FixedMatrices | MatrixFunction:
        forwarded_options = {key: getattr(self, key) for key in _FORWARDABLE_OPTIONS if self._is_schedule_argument(key)}
        return sources.load_topology(self.schedule, (self.model_extra or {}) | forwarded_options, workers, self._seed)

    def _build_sync_mixing(self, source: FixedMatrices | MatrixFunction) -> SyncMixing:
        tau = Fraction(self.tau).limit_denominator(1000)
        period = int(tau * math.lcm(len(source.moves), tau.denominator)) if isinstance(source, FixedMatrices) else None
        description = "the first exchange of the schedule"
        return SyncMixing(
            description,
            lambda step: source((step + 1) // tau - 1),
            1 / tau,
            period=period,
            delay=self.exchange_delay(),
            blocks=self.streamed_blocks(),
        )


def _is_deterministic(source: FixedMatrices | MatrixFunction) -> bool:
    """Return whether repeated calls for the same step return the same matrix, judging by the first few steps."""
    pairs = ((source(index), source(index)) for index in range(NUM_CHECKED_OPS))
    try:
        return all(
            first and second and first.key == second.key for first, second in itertools.islice(filter(any, pairs), 20)
        )
    except ScheduleEndedError:
        return True
