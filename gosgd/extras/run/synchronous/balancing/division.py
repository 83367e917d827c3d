"""Chooses each rank's share of a step's work, from the measured speeds or from a fixed ratio.

All ranks make the same decision from the same reports at the start of each step, so no extra communication is needed.

By default, slow ranks offload individual samples. If batches cannot be split and a Trainer uses gradient accumulation,
they offload whole micro-batches instead. If that is impossible too, load balancing is disabled.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.synchronous.balancing.account import JobStatistics
from gosgd.extras.run.synchronous.balancing.lag import Lag, step_seconds
from gosgd.extras.run.synchronous.step.reports import StepReport
from gosgd.gossip.methods.balanced_sync.split import Split, SplitOption, SplitState

KEPT_BATCHES = 2
"""Micro-batches per step that are never offloaded: the first starts the step, and the last runs DDP's all-reduce."""
EQUAL_PARTS = "equal-parts"
"""Name of the file on the board that holds the reason why samples cannot be offloaded."""
_FINE_UNITS = 1024
"""Number of work units per batch if the split ratio is fixed, or if the batch size is unknown or too small to split."""
_MIN_BATCH_NORM_SAMPLES = 8


class Mode(IntEnum):
    """What ranks can offload: samples (`ROWS`), micro-batches (`BATCHES`) or nothing (`EQUAL`).

    While a model trains, the mode only ever advances to a more restrictive one.
    """

    ROWS = 0
    BATCHES = 1
    EQUAL = 2


class MovedWorkError(RuntimeError):
    """The script turned out to need an even split after work was offloaded in this step. The message says why."""


class Transfer(NamedTuple):
    """An assignment of `units` of work from the slow rank `owner` to the fast rank `helper`."""

    owner: int
    helper: int
    units: int


@dataclass
class Plan:
    """The load balancer's state, which is identical on all ranks. A joining rank receives a copy.

    Attributes:
        units: the size of one rank's own workload, in samples per batch or in micro-batches per step.
        parts: the number of units that each rank computes in the current step; empty for an even split.
        recomputing: fast ranks that lack memory for additional activations, and recompute them during backward.
        short_of_memory: ranks that ran out of memory with such activations before the job was restarted.
        has_extra_workers: whether a worker has joined that has no samples of its own.
        communicates_in_backward: whether the script calls collectives during backward. A fast rank then cannot wait for
            a slow rank's gradients before its own backward pass.
        reports: each rank's merged reports of the current step so far.
        link_s: the time per evenly split step in which even the slowest rank is not computing.
    """

    mode: Mode = Mode.ROWS
    split: SplitState = field(default_factory=SplitState)
    lag: Lag = field(default_factory=Lag)
    units: int = 0
    parts: dict[int, int] = field(default_factory=dict)
    transfers: list[Transfer] = field(default_factory=list)
    recomputing: set[int] = field(default_factory=set)
    short_of_memory: set[int] = field(default_factory=set)
    has_extra_workers: bool = False
    communicates_in_backward: bool = False
    reports: dict[int, StepReport] = field(default_factory=dict)
    rows: int = 0
    link_s: float = 0.0
    account: JobStatistics = field(default_factory=JobStatistics)

    @property
    def follows_speeds(self) -> bool:
        """Whether the split follows the measured speeds. Otherwise it is even, unless the user fixed a ratio."""
        return (self.lag.is_certain and not self.lag.equal_steps_due) or self.has_extra_workers

    @property
    def moves_rows(self) -> bool:
        return self.mode is Mode.ROWS and (bool(self.transfers) or self.has_extra_workers)

    @property
    def reduces_late(self) -> bool:
        """Whether the all-reduce waits until after backward, because fast ranks backpropagate their own batch first."""
        return self.moves_rows and (bool(self.recomputing) or self.has_extra_workers or self.communicates_in_backward)


class Division:
    """Collects the ranks' step times, and derives the same `Plan` from them on every rank.

    Attributes:
        obstacle: the latest reason that this rank has found to restrict load balancing, or an empty string.
        accumulation: micro-batches per rank and step; 0 unless the trainer supports offloading them.
        has_batch_norm: whether a model uses batch normalization, which needs a minimum number of samples per pass.
        setup_s: see `StepReport`.
        work: this rank's counts for its next report.
    """

    def __init__(self, ranks: Ranks, option: SplitOption, log: Callable[[str], None]) -> None:
        self._ranks = ranks
        self._option = option
        self._split = Split(option)
        self._log = log
        self._limit = Mode.ROWS
        self._has_logged = self._are_micro_batches_pinned = self._is_disabled_for_all_models = False
        self.is_fixed = not isinstance(option, str)
        self.plan = Plan()
        self.obstacle = ""
        self.accumulation = 0
        self.setup_s = 0.0
        self.has_batch_norm = False
        self.work = StepReport()
        if option == "equal":
            self.forbid_moves("you requested an even split")
            self.plan.mode, self._has_logged = Mode.EQUAL, True

    def request_equal_split(self, reason: str, allows_batches: bool = False) -> None:
        """Stop offloading samples, and micro-batches too unless `allows_batches` is true.

        The `reason` is shown to the user. Other ranks learn of the request at the next all-reduce.
        """
        limit = Mode.BATCHES if allows_batches and self.can_move_batches else Mode.EQUAL
        if limit > max(self._limit, self.plan.mode):
            self._limit, self.obstacle, self._has_logged = limit, reason, False
            self._ranks.board.put(EQUAL_PARTS, reason.encode())

    def forbid_moves(self, reason: str) -> None:
        """Disable load balancing for the current model and all later ones."""
        self._is_disabled_for_all_models = True
        self.request_equal_split(reason)

    def begin_other_model(self) -> None:
        """Re-enable load balancing, because the script has built another model. All ranks must call this together."""
        if not self._is_disabled_for_all_models:
            self._limit, self.obstacle, self._are_micro_batches_pinned = Mode.ROWS, "", False
            self._ranks.board.remove(EQUAL_PARTS)
        # The plan must stay identical on all ranks, so its reset ignores what only this rank knows.
        if self._option != "equal":
            self.plan.reports = {rank: one._replace(limit=Mode.ROWS) for rank, one in self.plan.reports.items()}
            self.plan.mode, self.plan.rows, self.plan.communicates_in_backward = Mode.ROWS, 0, False
            self.has_batch_norm = False

    def forbid_batches(self, reason: str) -> None:
        """Rule out offloading micro-batches, and disable load balancing if that was the only option left."""
        self._are_micro_batches_pinned = True
        if Mode.BATCHES in (self._limit, self.plan.mode):
            self.request_equal_split(reason)

    @property
    def allows_rows(self) -> bool:
        return max(self._limit, self.plan.mode) is Mode.ROWS

    @property
    def may_move_soon(self) -> bool:
        """Whether load balancing is active or may start within the next few steps."""
        return (self.is_fixed or bool(self.plan.lag.steps)) and self.plan.mode is not Mode.EQUAL

    @property
    def can_move_batches(self) -> bool:
        return self.accumulation > KEPT_BATCHES and not self._are_micro_batches_pinned

    @property
    def kept_fraction(self) -> float:
        """The fraction of its batch that this rank computes in one pass. A fixed ratio caps it, to limit memory use."""
        plan, rank = self.plan, self._ranks.rank
        planned = (
            min(1.0, plan.parts[rank] / plan.units) if rank in plan.parts and not self._ranks.is_extra_worker else 1.0
        )
        if isinstance(self._option, str) or self._ranks.is_extra_worker:
            return planned
        return min(planned, self._option[rank] * len(self._option) / sum(self._option))

    def smallest_part(self, rows: int, has_batch_norm: bool = False) -> int:
        """Return the minimum samples per pass. Models special-case one sample, so only small batches allow that."""
        return (
            _MIN_BATCH_NORM_SAMPLES
            if self.has_batch_norm or has_batch_norm
            else 1
            if rows < _MIN_BATCH_NORM_SAMPLES
            else 2
        )

    # ---- one step

    def count_batch(self, rows: int) -> None:
        self.work = self.work._replace(samples=self.work.samples + rows, rows=max(self.work.rows, rows))

    def note_move(self) -> None:
        self.work = self.work._replace(has_moved=True)

    def note_room(self, batches: float) -> None:
        """Record for the reports how many batches' activations fit in this rank's memory."""
        self.work = self.work._replace(room=batches)

    def report(self) -> StepReport:
        """Return this rank's input to the next load-balancing decision."""
        return self.work._replace(limit=self._limit, setup_s=self.setup_s)

    def add_reports(self, reports: Mapping[int, StepReport]) -> None:
        """Merge the reports of an all-reduce into those of the current step, and reset this rank's counts."""
        earlier = self.plan.reports
        self.plan.reports = {rank: earlier[rank].plus(one) if rank in earlier else one for rank, one in reports.items()}
        self.forget_work()

    def forget_work(self) -> None:
        self.work = StepReport(room=self.work.room)

    def end_step(self) -> None:
        """Update the statistics and the measured speeds from the reports of the step that has ended."""
        reports, self.plan.reports = self.plan.reports, {}
        self._split.state = self.plan.split
        if reports:
            self._observe(reports)

    def begin_step(self, members: Collection[int], may_move: bool) -> None:
        plan, ranks, reports = self.plan, sorted(members), self.plan.reports
        self.end_step()
        plan.mode = Mode(max([plan.mode, *(int(one.limit) for one in reports.values())]))
        plan.has_extra_workers = ranks[-1] >= self._ranks.size
        is_wanted = self.is_fixed or plan.follows_speeds
        if is_wanted and self.obstacle and not self._has_logged:
            self._log_disable_reason()
        is_possible = may_move and plan.mode is not Mode.EQUAL and len(ranks) > 1 and ranks[0] < self._ranks.size
        plan.parts = self._compute_shares(ranks) if is_wanted and is_possible else {}
        plan.transfers = _transfers({rank: part - self._own_units(rank) for rank, part in plan.parts.items()})
        if not plan.transfers:
            plan.parts = {}
        rooms = {rank: one.room for rank, one in reports.items() if rank not in plan.short_of_memory}
        helpers = {one.helper for one in plan.transfers} if plan.mode is Mode.ROWS else set()
        plan.recomputing = {rank for rank in helpers if plan.parts[rank] > rooms.get(rank, 0) * plan.units}

    def _own_units(self, rank: int) -> int:
        return self.plan.units if rank < self._ranks.size else 0

    def _observe(self, reports: Mapping[int, StepReport]) -> None:
        plan, size = self.plan, self._ranks.size
        owners = {one.owner for one in plan.transfers}
        has_moved = bool(owners) and all(rank in reports and reports[rank].has_moved for rank in owners)
        batches = {rank: plan.parts.get(rank, 0) / plan.units if has_moved else float(rank < size) for rank in reports}
        plan.account.add(reports, batches, size)
        rows = int(max(one.rows for one in reports.values()))
        is_usual = all(one.seconds and (one.rows > plan.rows / 2 or rank >= size) for rank, one in reports.items())
        plan.rows = max(plan.rows, rows)
        if self._option != "auto" or not is_usual or has_moved != bool(owners):
            return
        is_measurement = bool(plan.lag.equal_steps_due) and not plan.has_extra_workers
        if not plan.has_extra_workers:
            plan.lag = plan.lag.after_moved_step(reports) if owners else plan.lag.after_equal_step(reports)
        if not plan.lag.steps and not plan.has_extra_workers:
            if plan.split.speeds:
                plan.split = self._split.state = SplitState()
        elif plan.mode is not Mode.EQUAL and not is_measurement:
            self._measure_speeds(reports, batches)

    def _measure_speeds(self, reports: Mapping[int, StepReport], batches: Mapping[int, float]) -> None:
        plan = self.plan
        self._choose_units()
        parts = [round(batches[rank] * plan.units) for rank in reports]
        seconds, step_s = [one.computation_s for one in reports.values()], step_seconds(reports)
        if not plan.transfers and not plan.has_extra_workers:
            plan.link_s = step_s - max(seconds)
        self._split.observe(list(reports), parts, seconds, self._smallest_units(), step_s - plan.link_s)
        if not (plan.lag.is_certain or plan.has_extra_workers):
            # The next steps still use an even split, so their times must not be attributed to the proposed split.
            plan.split.in_effect, plan.split.change = {}, None

    def _choose_units(self) -> None:
        plan = self.plan
        if plan.mode is Mode.BATCHES:
            units = self.accumulation
        else:
            units = _FINE_UNITS if self.is_fixed or plan.rows < 2 * self.smallest_part(plan.rows) else plan.rows
        if units != plan.units:  # speeds are measured in seconds per unit, so a new unit invalidates them
            plan.units, plan.split = units, SplitState(in_effect=plan.split.in_effect)
            self._split.state = plan.split

    def _smallest_units(self) -> int:
        if self.plan.mode is Mode.BATCHES:
            return KEPT_BATCHES
        return self.smallest_part(self.plan.rows) if self.plan.units == self.plan.rows else 1

    def _compute_shares(self, ranks: Sequence[int]) -> dict[int, int]:
        self._choose_units()
        smallest, initial_ranks = self._smallest_units(), [rank for rank in ranks if rank < self._ranks.size]
        if self.plan.units <= smallest or (self.plan.mode is Mode.BATCHES and self.plan.has_extra_workers):
            return {}
        parts = dict(zip(ranks, self._split.parts(self.plan.units * len(initial_ranks), ranks, smallest), strict=True))
        for rank in initial_ranks:  # every initial rank must still run the script's own step
            while parts[rank] < smallest:
                parts[max(parts, key=parts.__getitem__)] -= 1
                parts[rank] += 1
        return parts

    # ---- log messages

    def _log_disable_reason(self) -> None:
        self._has_logged = True
        if self._limit is Mode.BATCHES:
            self._log(f"batches: fast workers take over whole micro-batches, because {self.obstacle}")
        else:
            self._log(f"batches: load balancing is off, because {self.obstacle}; the slowest worker sets the pace")

    def describe(self, own: int) -> str:
        """Describe the current split for a log message, given `own` samples or micro-batches per rank."""
        plan = self.plan
        return ", ".join(
            f"{math.floor(own * part / plan.units + 0.5)} on rank {rank}" for rank, part in plan.parts.items()
        )


def _transfers(surplus: Mapping[int, int]) -> list[Transfer]:
    """Match ranks that offload work (negative `surplus`) with ranks that take on work. No rank does both."""
    spare = {rank: units for rank, units in surplus.items() if units > 0}
    transfers = []
    for owner, units in surplus.items():
        remaining = -units
        while remaining > 0:
            helper = max(spare, key=spare.__getitem__)
            taken = min(remaining, spare[helper])
            transfers.append(Transfer(owner, helper, taken))
            spare[helper] -= taken
            remaining -= taken
    return transfers
