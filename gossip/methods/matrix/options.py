"""Options of the method `matrix`."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from collections.abc import Callable, Generator, Sequence
from fractions import Fraction
from typing import Annotated, Any, ClassVar, Literal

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
from typing_extensions import Self

from gosgd.gossip.communication_matrices import Matrix, Mix, Schedule, SyncMixing, matrix_at
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping import check_overlap
from gosgd.gossip.periods import MOST_MOVES, ScheduleEndedError
from gosgd.gossip.rules import UpdateRule
from gosgd.gossip.rules.execution.loading import NO_TRACE_OF_RULES, check_matrix, create_rule, names_rule
from gosgd.gossip.schedules import mixing, sources
from gosgd.gossip.schedules.graphs import GRAPHS
from gosgd.gossip.schedules.sources import FixedMatrices, MatrixFunction
from gosgd.utils.errors import UserError, describe

CHECKED_MOVES = 200
"""A schedule counts as sound if its first so many moves are."""
_FIRST_EXCHANGES = 8
SEED_ADVICE = "draw random matrices from np.random.default_rng([seed, step]), with the same seed on all workers"
_ARGUMENTS_OF_BUILD = ("seed", "job", "model", "process_group")
_LATER_OPTIONS = {"rule": None, "local": None, "overlap_steps": 0}
"""Keys that earlier releases passed to the schedule function, with their defaults. A function that takes them still
gets them."""


def check_overlapped_matrix(move: Mix) -> None:
    """Raise a `UserError` if the exchange with a matrix cannot run in the background."""
    if move.uses_center:
        workers = len(move.rows) - 1
        raise UserError(
            f"got overlap_steps with a matrix that has central weights, expected a {workers} x {workers} matrix,"
            " because only the workers' weights are mixed in the background; set overlap_steps to 0"
        )


class MatrixConfig(MethodConfig):
    """Options of `matrix`. Additional keys are passed to a custom topology function.

    Attributes:
        schedule: the topology: a graph name such as `ring`, a `.npy` or `.csv` file of mixing matrices, or
            `package.module:function`; in Python also a function, an array or a networkx graph.
        tau: communication period: local steps between two exchanges. With 2.5, there are two exchanges in five steps.
        rule: an update rule, as `module:Class` or as `{name: module:Class, ...}` with its options; in Python also a
            class or an instance.
        overlap_steps: local steps during which an exchange runs in the background, from 0 (blocking) to `tau`.
    """

    model_config = ConfigDict(extra="allow")
    # In 0.5.0, `exchange.method=matrix` dropped the `tau` of the method in the file. `overlap_steps` depends on
    # it, and a rule of GoSGD has other hooks.
    not_inherited: ClassVar[tuple[str, ...]] = ("tau", "overlap_steps", "rule")
    method: Literal["matrix"] = "matrix"
    schedule: Any
    tau: int | float = Field(default=1, ge=1)
    rule: Any = None
    # A schedule function may take any value, so `local_patterns` and `exchange_delay` validate these.
    local: Annotated[list[str] | None, SkipValidation, PlainSerializer(lambda value: value)] = None
    overlap_steps: Annotated[int, SkipValidation, PlainSerializer(lambda value: value)] = 0
    _seed: int = PrivateAttr(0)

    @field_validator("schedule")
    @classmethod
    def _check_type(cls, schedule: Any) -> Any:
        if isinstance(schedule, os.PathLike):
            return os.fspath(schedule)
        if not callable(schedule) and not isinstance(schedule, str) and not sources.is_fixed(schedule):
            raise UserError(f"got {describe(schedule)}, expected a graph such as ring, a file or 'module:function'")
        return schedule

    @model_validator(mode="after")
    def _check_further_keys(self) -> Self:
        for key in _ARGUMENTS_OF_BUILD:
            if key in (self.model_extra or {}):
                fix = "; a parameter `seed` without a default gets the seed of the job" if key == "seed" else ""
                raise UserError(
                    f"got the key {key!r}, which gosgd uses itself, expected another name for this option of the"
                    f" schedule function{fix}"
                )
        return self

    # A function must get `rule: null` only if the user wrote it, so copies of the options leave unset keys out.
    def __iter__(self) -> Generator[tuple[str, Any], None, None]:
        return ((key, value) for key, value in super().__iter__() if not self._is_unset(key))

    @model_serializer(mode="wrap")
    def _without_unset_keys(self, serialize: Callable[[Self], dict[str, Any]]) -> dict[str, Any]:
        return {key: value for key, value in serialize(self).items() if not self._is_unset(key)}

    def _is_unset(self, key: str) -> bool:
        return key in _LATER_OPTIONS and key not in self.model_fields_set and getattr(self, key) is _LATER_OPTIONS[key]

    def _goes_to_function(self, key: str) -> bool:
        if self._is_unset(key) or self._is_custom_option(key) or not sources.takes_option(self.schedule, key):
            return False
        return key != "rule" or not names_rule(self.rule)

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        return {"name": value} if key == "rule" and isinstance(value, str) else value

    def local_patterns(self) -> list[str]:
        if self._goes_to_function("local") or self._is_custom_option("local"):
            return []
        return MethodConfig.of(local=self.local).local_patterns()

    def exchange_delay(self) -> int:
        if self._goes_to_function("overlap_steps") or self._is_custom_option("overlap_steps"):
            return 0
        if type(self.overlap_steps) is not int or self.overlap_steps < 0:
            raise UserError(f"overlap_steps: got {describe(self.overlap_steps)}, expected an integer from 0 to tau")
        return self.overlap_steps

    def update_rule(self) -> UpdateRule | None:
        """Create the update rule, if there is one."""
        if self.rule is None or self._goes_to_function("rule") or self._is_custom_option("rule"):
            return None
        rule = create_rule(self.rule)
        if not hasattr(rule, "tau"):  # papers also use this letter for other things, as in FedAdam
            rule.tau = self.tau
        return rule

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"tau": 1 / rate}

    def exchange_rate(self, workers: int) -> float:
        """Return 1 / tau. A function may leave out some of these exchanges."""
        return 1 / self.tau

    def with_seed(self, seed: int) -> Self:
        seeded = self.model_copy()
        seeded._seed = seed
        return seeded

    @property
    def is_built_in(self) -> bool:
        """Whether the schedule is one of the named graphs."""
        return isinstance(self.schedule, str) and self.schedule in GRAPHS

    def check(self, workers: int) -> None:
        """Load the schedule and the rule. Workers do this too, so it calls no function, which may have a state."""
        rule = self.update_rule()
        for key in self.model_extra or ():
            if rule and sources.takes_option(type(rule), key) and not sources.takes_option(self.schedule, key):
                raise UserError(
                    f"got {key} directly under exchange, expected it among the rule's options: exchange.rule.{key}"
                )
        source = self._source(workers)
        self.local_patterns()
        if self.exchange_delay():
            self._check_overlap(source, rule)
        if rule is not None and self.trace != "off":
            raise UserError(NO_TRACE_OF_RULES)
        if isinstance(source, FixedMatrices):
            self._check_matrices(source.moves, rule)

    def _check_overlap(self, source: FixedMatrices | MatrixFunction, rule: UpdateRule | None) -> None:
        check_overlap(self, self._rule(source).rate)
        if rule is not None:
            raise UserError(
                f"got overlap_steps with the update rule {type(rule).__name__}, expected only one of them, because a"
                " rule needs the result of mix() immediately; set overlap_steps to 0"
            )

    def option_warnings(self) -> list[str]:
        """Name the options of gosgd that have no effect because the schedule function gets them."""
        return [
            f"`{key}` is passed to the function {sources.name_of(self.schedule)}, and gosgd does not apply it; for"
            f" exchange.{key}, the function must have neither a parameter `{key}` nor **kwargs"
            for key in _LATER_OPTIONS
            if self._goes_to_function(key)
        ]

    def matrix(self, step: int, workers: int) -> Matrix | None:
        """The matrix [M + 1, M + 1] after a step, or None if there is no exchange.

        Raises:
            UserError: the user's matrix is invalid.
        """
        return matrix_at(self.exchanges(workers), step, workers)

    def exchanges(self, workers: int) -> Schedule:
        """After every tau-th step, all workers apply the next matrix."""
        return [self._rule(self._source(workers))]

    def warnings(self, workers: int) -> list[str]:
        """Look ahead in the schedule, and name what keeps the workers from converging to their mean.

        This calls a schedule function, so it is not for a process that will train.

        Raises:
            UserError: the first matrix is invalid.
        """
        source, found = self._source(workers), []
        self._check_first_matrices(source)
        if self.is_built_in or workers == 1:
            return []
        if isinstance(source, FixedMatrices) and any(move.uses_center for move in source.moves):
            found.append(
                f"the matrix has {workers + 1} rows for {workers} workers, so the first is the central variable"
            )
        if isinstance(source, MatrixFunction) and "tau" in source.parameters and self.tau != 1:
            found.append(
                f"the topology function is called every {self.tau:g} steps; exchange.tau is not passed to it, so its"
                " own `tau` keeps its default"
            )
        try:
            rule = self._rule(source)
            if not _is_repeatable(source):
                found.append(
                    f"two calls for one step return different matrices, so workers may disagree; {SEED_ADVICE}"
                )
            elif mixing.problems(rule.search(CHECKED_MOVES)):  # a rare exchange may yet connect the graph
                found += mixing.problems(rule.search(MOST_MOVES))
        except UserError as error:  # the job may end before that step
            return [str(error)]
        return [f"{sources.name_of(self.schedule)}: {text}" for text in found]

    def _check_first_matrices(self, source: FixedMatrices | MatrixFunction) -> None:
        """Reject before the start what the workers would reject in their first exchanges."""
        moves, rule = [source(0)], self.update_rule()
        if rule is not None or self.exchange_delay():
            with contextlib.suppress(UserError):  # the job may end before an invalid matrix
                moves.extend(map(source, range(1, _FIRST_EXCHANGES)))
        self._check_matrices([move for move in moves if move is not None], rule)

    def _check_matrices(self, moves: Sequence[Mix], rule: UpdateRule | None) -> None:
        for move in moves:
            if rule is not None:
                check_matrix(rule, move, moves[0])
            elif self.exchange_delay():
                check_overlapped_matrix(move)

    def _source(self, workers: int) -> FixedMatrices | MatrixFunction:
        later = {key: getattr(self, key) for key in _LATER_OPTIONS if self._goes_to_function(key)}
        return sources.load(self.schedule, (self.model_extra or {}) | later, workers, self._seed)

    def _rule(self, source: FixedMatrices | MatrixFunction) -> SyncMixing:
        tau = Fraction(self.tau).limit_denominator(1000)
        period = int(tau * math.lcm(len(source.moves), tau.denominator)) if isinstance(source, FixedMatrices) else None
        event = "the first exchange of the schedule"
        delay = self.exchange_delay()
        return SyncMixing(event, lambda step: source((step + 1) // tau - 1), 1 / tau, period=period, delay=delay)


def _is_repeatable(source: FixedMatrices | MatrixFunction) -> bool:
    """Return whether the first moves depend on nothing but their step."""
    pairs = ((source(index), source(index)) for index in range(CHECKED_MOVES))
    try:
        return all(one and other and one.key == other.key for one, other in itertools.islice(filter(any, pairs), 20))
    except ScheduleEndedError:
        return True
