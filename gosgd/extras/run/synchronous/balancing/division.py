"""Chooses each member's part of the work of a step, by its speed or in a fixed ratio.

All members take each decision from the same reports, at the beginning of a step. So they need no further message.

    rows move --they cannot be cut, and a Trainer accumulates--> its batches move --an obstacle--> nothing moves
"""

from __future__ import annotations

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
"""The accumulated batches that never move: the first begins the step, and the last has DDP's all-reduce."""
EQUAL_PARTS = "equal-parts"
"""The record with the reason why no row moves."""
_FINE_UNITS = 1024
"""The units into which a batch is divided if its rows are not known, or are too few for the ratio."""
_NORMALIZED_ROWS = 8


class Mode(IntEnum):
    """What can move between the members. A job only goes on to later ones."""

    ROWS = 0
    BATCHES = 1
    EQUAL = 2


class MovedWorkError(RuntimeError):
    """The script needs equal parts, and work of the current step has moved already. The text says why."""


class Transfer(NamedTuple):
    """A helper computes some units of an owner's work."""

    owner: int
    helper: int
    units: int


@dataclass
class Plan:
    """The state of the division of work, which is equal on all members. One that joins gets a copy.

    Attributes:
        units: into which the work of each rank is counted: rows of a batch, or batches of a step.
        parts: the units that each member computes in the current step; empty if each computes its own.
        recomputing: the helpers that have no room for the activations of further rows.
        short_of_memory: the ranks that have run out of memory with such activations, in an earlier job.
        has_extra_workers: whether a member has no samples of its own.
        communicates_in_backward: whether the script does, so that no helper can wait for an owner before its pass.
        reports: of the current step so far.
        link_s: the part of a step with equal parts in which even the slowest member does not compute.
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
        """Whether the measured speeds decide the parts. Otherwise they are equal, unless the ratio is fixed."""
        return (self.lag.is_certain and not self.lag.equal_steps_due) or self.has_extra_workers

    @property
    def moves_rows(self) -> bool:
        """Whether rows may move in the current step."""
        return self.mode is Mode.ROWS and (bool(self.transfers) or self.has_extra_workers)

    @property
    def reduces_late(self) -> bool:
        """Whether DDP all-reduces after the backward pass, because a helper computes its own rows first."""
        return self.moves_rows and (bool(self.recomputing) or self.has_extra_workers or self.communicates_in_backward)


class Division:
    """Collects the members' step times, and derives the same `Plan` from them on every rank.

    Args:
        log: shows a line on the terminal, once in the job.

    Attributes:
        obstacle: the newest reason against moving work that this rank has found, or an empty text.
        accumulation: the batches of each rank in a step; 0 unless a trainer can compute those of other ranks.
        has_batch_norm: whether a model normalizes over the batch, whose parts must then not be too small.
        setup_s: see `StepReport`.
        work: this rank's entries for the next report.
    """

    def __init__(self, ranks: Ranks, option: SplitOption, log: Callable[[str], None]) -> None:
        self._ranks = ranks
        self._option = option
        self._split = Split(option)
        self._log = log
        self._limit = Mode.ROWS
        self._has_logged = self._are_batches_forbidden = self._are_moves_forbidden = False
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
        """Stop moving rows, for a reason that the user will see. The others learn of it at the next commit.

        Args:
            allows_batches: whether another rank could still compute a full batch.
        """
        limit = Mode.BATCHES if allows_batches and self.can_move_batches else Mode.EQUAL
        if limit > max(self._limit, self.plan.mode):
            self._limit, self.obstacle, self._has_logged = limit, reason, False
            self._ranks.board.put(EQUAL_PARTS, reason.encode())

    def forbid_moves(self, reason: str) -> None:
        """Request equal parts for all models of the script."""
        self._are_moves_forbidden = True
        self.request_equal_split(reason)

    def begin_other_model(self) -> None:
        """Forget the obstacles, because the script goes on with another model. All members call this together."""
        if not self._are_moves_forbidden:
            self._limit, self.obstacle, self._are_batches_forbidden = Mode.ROWS, "", False
            self._ranks.board.remove(EQUAL_PARTS)
        if self._option != "equal":  # the plan stays the same on all members, whatever this one knows
            self.plan.reports = {rank: one._replace(limit=Mode.ROWS) for rank, one in self.plan.reports.items()}
            self.plan.mode, self.plan.rows, self.plan.communicates_in_backward = Mode.ROWS, 0, False
            self.has_batch_norm = False

    def forbid_batches(self, reason: str) -> None:
        """Rule out moving accumulated batches, and request equal parts if they were all that could move."""
        self._are_batches_forbidden = True
        if Mode.BATCHES in (self._limit, self.plan.mode):
            self.request_equal_split(reason)

    @property
    def allows_rows(self) -> bool:
        """Whether nothing is known against moving rows."""
        return max(self._limit, self.plan.mode) is Mode.ROWS

    @property
    def may_move_soon(self) -> bool:
        """Whether work may move in one of the next steps."""
        return (self.is_fixed or bool(self.plan.lag.steps)) and self.plan.mode is not Mode.EQUAL

    @property
    def can_move_batches(self) -> bool:
        """Whether accumulated batches could move in place of rows."""
        return self.accumulation > KEPT_BATCHES and not self._are_batches_forbidden

    @property
    def kept_fraction(self) -> float:
        """The fraction of its batch that this rank computes itself in one pass. With a fixed ratio no more may fit."""
        plan, rank = self.plan, self._ranks.rank
        planned = (
            min(1.0, plan.parts[rank] / plan.units) if rank in plan.parts and not self._ranks.is_extra_worker else 1.0
        )
        if isinstance(self._option, str) or self._ranks.is_extra_worker:
            return planned
        return min(planned, self._option[rank] * len(self._option) / sum(self._option))

    def smallest_part(self, rows: int, has_batch_norm: bool = False) -> int:
        """Return the fewest rows of a pass. A single row has special cases, so it is allowed only in small batches."""
        return _NORMALIZED_ROWS if self.has_batch_norm or has_batch_norm else 1 if rows < _NORMALIZED_ROWS else 2

    # ---- one step

    def count_batch(self, rows: int) -> None:
        """Add a batch of this rank to its next report."""
        self.work = self.work._replace(samples=self.work.samples + rows, rows=max(self.work.rows, rows))

    def note_move(self) -> None:
        """Mark in the next report that work of this rank has moved."""
        self.work = self.work._replace(has_moved=True)

    def note_room(self, batches: float) -> None:
        """Store for the reports how many batches' activations fit into this rank's memory."""
        self.work = self.work._replace(room=batches)

    def report(self) -> StepReport:
        """Return what the others need for the next decision."""
        return self.work._replace(limit=self._limit, setup_s=self.setup_s)

    def add_reports(self, reports: Mapping[int, StepReport]) -> None:
        """Add the reports of a commit to those of the current step, and reset this rank's counts."""
        earlier = self.plan.reports
        self.plan.reports = {rank: earlier[rank].plus(one) if rank in earlier else one for rank, one in reports.items()}
        self.forget_work()

    def forget_work(self) -> None:
        """Reset this rank's counts of samples and moved work."""
        self.work = StepReport(room=self.work.room)

    def end_step(self) -> None:
        """Update the statistics and the measured speeds from the reports of the step that has ended."""
        reports, self.plan.reports = self.plan.reports, {}
        self._split.state = self.plan.split
        if reports:
            self._observe(reports)

    def begin_step(self, members: Collection[int], may_move: bool) -> None:
        """End the last step, and choose the parts of the next one."""
        plan, ranks, reports = self.plan, sorted(members), self.plan.reports
        self.end_step()
        plan.mode = Mode(max([plan.mode, *(int(one.limit) for one in reports.values())]))
        plan.has_extra_workers = ranks[-1] >= self._ranks.size
        is_wanted = self.is_fixed or plan.follows_speeds
        if is_wanted and self.obstacle and not self._has_logged:
            self._log_obstacle()
        is_possible = may_move and plan.mode is not Mode.EQUAL and len(ranks) > 1 and ranks[0] < self._ranks.size
        plan.parts = self._parts(ranks) if is_wanted and is_possible else {}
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
        if not (
            plan.lag.is_certain or plan.has_extra_workers
        ):  # the next steps have equal parts, and cannot judge a change
            plan.split.in_effect, plan.split.change = {}, None

    def _choose_units(self) -> None:
        plan = self.plan
        if plan.mode is Mode.BATCHES:
            units = self.accumulation
        else:
            units = _FINE_UNITS if self.is_fixed or plan.rows < 2 * self.smallest_part(plan.rows) else plan.rows
        if units != plan.units:  # the measurements are seconds for a unit
            plan.units, plan.split = units, SplitState(in_effect=plan.split.in_effect)
            self._split.state = plan.split

    def _smallest_units(self) -> int:
        if self.plan.mode is Mode.BATCHES:
            return KEPT_BATCHES
        return self.smallest_part(self.plan.rows) if self.plan.units == self.plan.rows else 1

    def _parts(self, ranks: Sequence[int]) -> dict[int, int]:
        self._choose_units()
        smallest, initial_ranks = self._smallest_units(), [rank for rank in ranks if rank < self._ranks.size]
        if self.plan.units <= smallest or (self.plan.mode is Mode.BATCHES and self.plan.has_extra_workers):
            return {}
        parts = dict(zip(ranks, self._split.parts(self.plan.units * len(initial_ranks), ranks, smallest), strict=True))
        for rank in initial_ranks:  # each has to run the script's step
            while parts[rank] < smallest:
                parts[max(parts, key=parts.__getitem__)] -= 1
                parts[rank] += 1
        return parts

    # ---- lines for the user

    def _log_obstacle(self) -> None:
        self._has_logged = True
        if self._limit is Mode.BATCHES:
            self._log(f"batches: fast workers take over whole micro-batches, because {self.obstacle}")
        else:
            self._log(f"batches: load balancing is off, because {self.obstacle}; the slowest worker sets the pace")

    def describe(self, own: int) -> str:
        """Return the parts of the current step, if each rank has `own` rows or batches."""
        plan = self.plan
        return ", ".join(
            f"{math.floor(own * part / plan.units + 0.5)} on rank {rank}" for rank, part in plan.parts.items()
        )


def _transfers(surplus: Mapping[int, int]) -> list[Transfer]:
    """Pair the ranks that compute fewer units than their own with those that compute more. None does both."""
    room = {rank: units for rank, units in surplus.items() if units > 0}
    transfers = []
    for owner, units in surplus.items():
        left = -units
        while left > 0:
            helper = max(room, key=room.__getitem__)
            taken = min(left, room[helper])
            transfers.append(Transfer(owner, helper, taken))
            room[helper] -= taken
            left -= taken
    return transfers
