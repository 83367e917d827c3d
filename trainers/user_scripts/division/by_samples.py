"""Divides the samples of every step among the members by their speeds, where that keeps the meaning of the script.

All members take each decision from the same reports, at the same commit. So they need no further message.

    equal parts --speeds differ, or the members change--> wanted --checksums of the samples agree--> cut
         ^                                                   |                                        |
         +------------------------------an obstacle, for good+----------------------------------------+
"""

from __future__ import annotations

import heapq
import logging
import math
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.devices.out_of_memory import is_out_of_memory
from gosgd.gossip.synchronous.split import Split, SplitOption, SplitState
from gosgd.trainers.user_scripts.collectives.call import Call, Needs
from gosgd.trainers.user_scripts.division import loss_graph, update_check
from gosgd.trainers.user_scripts.division.batch_contents import checksum_of_sample
from gosgd.trainers.user_scripts.division.divided_pass import DividedPass, Parts, Piece
from gosgd.trainers.user_scripts.division.loss_graph import Reading, Reduction
from gosgd.trainers.user_scripts.division.loss_watch import LossWatch, pair_of_sizes
from gosgd.trainers.user_scripts.division.memory_limit import MemoryLimit
from gosgd.trainers.user_scripts.division.training_batches import SKIPS, TrainingBatches
from gosgd.trainers.user_scripts.local_steps.step_mode import NOTE
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.synchronous.lag import Lag
from gosgd.trainers.user_scripts.synchronous.reports import Report
from gosgd.trainers.user_scripts.synchronous.whole_batches import DivisionByBatches

_log = logging.getLogger("gosgd")

_OBSERVED_STEPS = 2
"""Steps of a process before it tells its limit of memory. The first one creates the state of the optimizer."""
_SMALL = 16
_NORMALIZED_BATCH = 8
_STEPS_OF_NEW_SIZE = 3


class CutBatchError(RuntimeError):
    """The script needs equal parts, and has got another batch already. The text says why."""


@dataclass
class Agreement:
    """What all members know. One that joins gets it from them.

    Attributes:
        is_equal: whether an obstacle has been found.
        parts: the newest ones; None if each rank has the batch of its sampler.
        reduction: of the loss, once two sizes have shown it.
        limits: the most samples of ranks that have run out of memory in an earlier job.
    """

    split: SplitState = field(default_factory=SplitState)
    is_equal: bool = False
    lag: Lag = field(default_factory=Lag)
    parts: Parts | None = None
    reduction: Reduction | None = None
    limits: dict[int, int] = field(default_factory=dict)

    @property
    def is_unequal(self) -> bool:
        """Whether the speeds are known to differ."""
        return self.lag.is_certain


class DivisionBySamples:
    """The division as one rank sees it.

    Attributes:
        obstacle: the reason for equal parts that this rank has found, or an empty text.
        largest: the most samples that this rank takes for one pass; 0 until it is known.
        has_batch_norm: whether a model normalizes over the batch, whose parts must then not be too small.
        whole_batches: takes over after an obstacle.
        loss_scale: returns the factor of the script's `GradScaler`.
    """

    def __init__(self, ranks: Ranks, option: SplitOption) -> None:
        self._ranks = ranks
        self._option = option
        self._is_fixed = not isinstance(option, str)
        self._split = Split(option)
        self.agreed = Agreement(self._split.state)
        self.batches = TrainingBatches()
        self.whole_batches = DivisionByBatches(ranks, option)
        self.obstacle = ""
        self.largest = 0
        self._is_obstacle_shown = True
        self.has_batch_norm = False
        self._updates = update_check.UpdateCheck()
        self._memory: MemoryLimit | None = None
        self._steps = 0
        self._loss = LossWatch(self.require_equal_parts)
        self.loss_scale: Callable[[], float] = lambda: 1.0
        self._sample_checksum: tuple[Any, int] | None = None
        self._first_uses: dict[int, int] = {}
        self._planned_for: Any = None
        self._shown: Parts | None = None

    # ---- obstacles

    def object(self, obstacle: str, is_shown: bool = True) -> None:
        """Take note of a reason for equal parts. The others learn of it with the next report."""
        if obstacle and not self.obstacle and not self.agreed.is_equal:
            self.obstacle = obstacle
            self._is_obstacle_shown = not is_shown or self._ranks.size == 1

    def require_equal_parts(self, obstacle: str) -> None:
        """Do what `object` does, unless it is too late for the present batch.

        Raises:
            CutBatchError: it has been cut.
        """
        if self.batches.piece is not None and self.batches.piece.parts is not None:
            raise CutBatchError(obstacle)
        self.object(obstacle)

    @property
    def is_open(self) -> bool:
        """Whether batches may be cut now or later."""
        return not (self.obstacle or self.agreed.is_equal) or bool(self.batches.cut_sizes)

    def check_operation(self, call: Call, is_between_passes: bool, is_for_log: bool = False) -> None:
        """Look at a collective operation inside a step.

        Args:
            is_between_passes: whether it comes after an update or before the first forward pass. That may also be
                after the loop, so only a tensor with a row for each sample counts there.
            is_for_log: whether a trainer is known to use the result only for its log.

        Raises:
            CutBatchError: it may assume equal batches, and they are not.
        """
        if self.whole_batches.is_computing and not is_for_log:
            why = f"the loss calls torch.distributed.{call.name}"
            if self.whole_batches.counts:
                raise CutBatchError(why)
            if self.whole_batches.is_possible and self.agreed.is_equal:
                self._say(f"batches: whole ones cannot move either, because {why}")
            self.whole_batches.refuse()
        following = self.batches.next_piece
        pieces = [one for one in (self.batches.piece, following and following[1]) if one is not None and one.size]
        numbers = sum(one.numel() for one in call.inputs)
        if call.needs is Needs.SOURCE or numbers <= (1 if call.needs is Needs.ALL else _SMALL) or not self.is_open:
            return
        rows = [len(one) for one in call.inputs if one.dim() and one.dtype != torch.uint8]  # objects are sent as bytes
        is_per_sample = any(count % piece.size == 0 for count in rows for piece in pieces)
        if pieces and (is_per_sample or not is_between_passes):
            obstacle = f"the step calls torch.distributed.{call.name} on tensors that may have a row for each sample"
            if any(piece.parts is not None for piece in pieces):
                raise CutBatchError(obstacle)
            self.object(obstacle)

    def check_dropped_batches(self, allows_look: bool = False) -> None:
        """Call this wherever the script may have left its loop, as after `if len(inputs) < batch_size: break`.

        Raises:
            CutBatchError: the size of a batch may have made it leave, or skip the batch.
        """
        if self.agreed.parts is not None and self.batches.has_dropped_first_cut(allows_look):
            raise CutBatchError(SKIPS)

    def check_gather(self, call: Call) -> None:
        """Look at a collective operation outside the steps.

        Raises:
            CutBatchError: it has a row for each of this rank's samples in the epoch, and the others have more.
        """
        current = self.batches.current
        is_smaller = current is not None and current.own_samples < current.usual_samples
        if current is not None and is_smaller and any(one.shape[:1] == (current.own_samples,) for one in call.inputs):
            raise CutBatchError("the script gathers a row for each of its samples")

    def learn_from(self, error: BaseException) -> str:
        """If a cut batch may have caused an error, avoid it from now on and say how. Otherwise return an empty text."""
        piece, rank = self.batches.piece, self._ranks.rank
        if is_out_of_memory(error) and piece is not None and piece.size > piece.usual_size and not self._is_fixed:
            limit = piece.usual_size + (piece.size - piece.usual_size) // 2
            self.agreed.limits = self.agreed.limits | {rank: limit}
            return f"rank {rank} has run out of memory with {piece.size} samples, and takes at most {limit}"
        if isinstance(error, CutBatchError):
            self.obstacle = str(error)
        elif self._has_new_size and not is_out_of_memory(error):
            self.obstacle = f"the script has raised {type(error).__name__} with another size of the batch"
        else:
            return ""
        return f"the parts have to be equal, because {self.obstacle}"

    def _say(self, line: str) -> None:
        _log.log(NOTE, "%s", line)

    def _say_obstacle(self) -> None:
        if self.whole_batches.is_possible:
            self._say(f"batches: fast workers get whole ones of the others, and none is cut, because {self.obstacle}")
        else:
            self._say(f"batches: equal parts, because {self.obstacle}; the job has the pace of its slowest worker")

    # ---- one batch, in the order of the calls

    def begin_pass(self, loader_pass: DividedPass, may_be_first: bool) -> None:
        """Give the parts to a pass that is about to draw its first batch, if it is one of the training.

        Args:
            may_be_first: whether the training has not begun, and all models are in training mode.
        """
        batches = self.batches
        self.check_dropped_batches(allows_look=True)
        if batches.continues_training(loader_pass):
            batches.upcoming = loader_pass
            if not loader_pass.obstacle and self._fits(loader_pass):
                loader_pass.plans = [(0, self.agreed.parts)]
        elif self._is_fixed and may_be_first and self.is_open and torch.is_grad_enabled() and not loader_pass.obstacle:
            # A GPU with little memory could not wait for the first steps.
            self.agreed.parts = self._parts(loader_pass, dict.fromkeys(range(self._ranks.size), math.inf))
            loader_pass.plans = [(0, self.agreed.parts)]

    def _fits(self, loader_pass: DividedPass) -> bool:
        current = self.batches.current
        assert current is not None and loader_pass.shares is not None
        return current.shares is not None and current.shares.batch_size == loader_pass.shares.batch_size

    def begin_batch(self, inputs: Any, begins_step: bool, parameters: Sequence[Tensor], trains: bool) -> None:
        """Take note of the first forward pass after a backward pass. `trains` is False if it has no effect.

        Raises:
            CutBatchError: batches are cut, and it is not certain which of them this one is.
        """
        obstacle = self.batches.begin(inputs, begins_step, checks=self.is_open)
        piece, current = self.batches.piece, self.batches.current
        is_other_loader = current is not None and obstacle == current.obstacle and piece and piece.parts is None
        if is_other_loader:
            self.object(obstacle)
        elif obstacle:
            self._require_known_batch(obstacle)
        self._memory = self._memory or MemoryLimit(parameters[0].device)
        if begins_step and trains and self.agreed.parts is not None:
            self._updates.begin_step(parameters)
        elif begins_step:
            self._updates.forget()
        self._steps += begins_step and trains
        if piece is not None and piece.size and not piece.is_stand_in:
            self._first_uses.setdefault(piece.size, self._steps)
            if not self.largest and self._steps >= _OBSERVED_STEPS and begins_step:
                measured = self._memory.largest_batch(piece.usual_size)
                self.largest = max(piece.usual_size, min(measured, self.agreed.limits.get(self._ranks.rank, measured)))

    def continue_batch(self) -> None:
        """Take note of a further forward pass before the backward pass. See `begin_batch`."""
        if self.is_open and self.batches.has_new_batch:
            self._require_known_batch("the loop makes forward passes with gradients on several batches in a row")

    def _require_known_batch(self, obstacle: str) -> None:
        if (self.agreed.parts is not None or self.batches.cut_sizes) and not self._ranks.repeats:
            raise CutBatchError(obstacle)
        self.object(obstacle)

    def parts_of_batch(self, is_next: bool = False) -> Parts | None:
        """Return the samples of each rank in the present or the next batch, or None if that is not known."""
        batches = self.batches
        found = batches.next_piece if is_next else None
        loader_pass, piece = found or (batches.current, batches.piece)
        if loader_pass is None or piece is None or not piece.usual_size:
            return None
        usual = dict.fromkeys(range(self._ranks.size), piece.usual_size)
        return loader_pass.parts_of(piece.number, piece.usual_size) or usual

    @property
    def has_divided(self) -> bool:
        """Whether a step has had unequal parts. All members know that."""
        return self.agreed.reduction is not None or self.whole_batches.agreed.is_announced

    def samples_of_step(self, batches: int) -> dict[int, int]:
        """Return the samples of each rank in a step with some batches, or nothing if they are not known."""
        whole = self.whole_batches
        if whole.counts:
            return {rank: count * whole.batch_size for rank, count in whole.counts.items()}
        return {rank: size * batches for rank, size in (self.parts_of_batch() or {}).items()}

    def weight_of_loss(
        self, loss: Tensor | None, members: Collection[int], gather: Callable[[Any], list[Any]]
    ) -> float:
        """Return the factor with which the mean of the members' gradients is that of the whole batch.

        Args:
            loss: None if the backward pass does not begin at a single tensor.
            gather: returns a value of every member.

        Raises:
            CutBatchError: no factor is known to be right.
        """
        piece, current, ranks = self.batches.piece, self.batches.current, self._ranks
        if piece is None or current is None or not piece.size:
            return float(not ranks.is_guest)
        planned = current.parts_of(piece.number, piece.usual_size)
        parts = planned or dict.fromkeys(range(ranks.size), piece.usual_size)
        is_wanted = piece.parts == planned and piece.size == parts.get(ranks.rank)
        is_trial = planned is not None and self.agreed.reduction is None
        reading = self._read(loss, piece, is_trial) if is_wanted and self.is_open else None
        present = sum(parts.get(rank, 0) for rank in members)
        if is_trial:
            self._classify(gather((reading, self._loss.usual)))
        if not is_wanted:
            return 0.0
        if planned is None:
            return len(members) * piece.size / present
        if self.agreed.reduction is Reduction.SUM:
            return len(members) * piece.usual_size / present
        return len(members) * piece.size / present

    def _read(self, loss: Tensor | None, piece: Piece, is_trial: bool) -> Reading | None:
        has_changed = piece.parts is not None and self._loss.has_changed(loss, piece)
        reading = self._loss.read(loss, piece, self.loss_scale, is_trial or has_changed)
        reductions = {self.agreed.reduction, *(term.reduction for term in reading.terms)} if reading else None
        if has_changed and reductions not in (None, {Reduction.MEAN}):  # further means keep a mean what it is
            raise CutBatchError("the loss has got another term")
        return reading

    def _classify(self, readings: list[tuple[Reading | None, Reading | None]]) -> None:
        pair = pair_of_sizes(readings)
        if pair is None:
            return
        one, other, is_same_step = pair
        self.agreed.reduction = loss_graph.classify(one, other, is_same_step)
        if self.agreed.reduction is None:
            raise CutBatchError("the loss is neither a mean nor a sum over the batch")
        if self.agreed.reduction is Reduction.MEAN and is_same_step and loss_graph.has_own_count(one, other):
            self._say(
                "batches: each rank divides its loss by a count of its own, such as its tokens, so the model differs"
                " slightly from DDP's, as with another number of ranks; --steps equal avoids that"
            )

    @property
    def _has_new_size(self) -> bool:
        """Whether a batch with a size that the script has not shown to work is in use, or on its way."""
        first_uses = (self._first_uses.get(size, self._steps) for size in self.batches.cut_sizes)
        return any(self._steps - step < _STEPS_OF_NEW_SIZE for step in first_uses)

    # ---- the decision after a commit

    def complete(self, report: Report, members: Collection[int]) -> Report:
        """Add what the others need for the next decision to this rank's report."""
        batches, current = self.batches, self.batches.current
        if self.obstacle or self.agreed.is_equal or current is None or current.shares is None or batches.piece is None:
            return report._replace(objects=bool(self.obstacle), drawn=0 if current is None else current.drawn)
        checksum = 0
        self._loss.is_wanted = self._is_wanted(members) and self.agreed.reduction is None
        is_ready = not self._loss.is_wanted or self._is_fixed or self._loss.has_fresh_usual
        is_ready |= self.agreed.parts is not None or self._ranks.is_guest
        if not current.obstacle and self._is_wanted(members) and is_ready and batches.upcoming is None:
            if self._sample_checksum is None or self._sample_checksum[0] is not current.dataset:
                middle = len(current.dataset) // 2
                self._sample_checksum = current.dataset, checksum_of_sample(current.dataset, middle)
            facts = current.shares.checksum(), current.samples, self._sample_checksum[1], batches.piece.number
            checksum = 1 + zlib.crc32(repr(facts).encode())
        return report._replace(
            drawn=current.drawn, checksum=checksum, largest=self.largest, movement=self._updates.movement()
        )

    def _is_wanted(self, members: Collection[int]) -> bool:
        agreed = self.agreed
        has_other_members = set(members) != set(range(self._ranks.size))
        return self._is_fixed or agreed.is_unequal or has_other_members or agreed.parts is not None

    def decide(self, reports: Mapping[int, Report], batches_in_step: int) -> None:
        """Choose the parts of the batches that no member has drawn yet.

        Raises:
            CutBatchError: the ranks have cut different samples, or their weights drift apart.
        """
        agreed, current = self.agreed, self.batches.current
        if agreed.is_equal:
            if self.whole_batches.is_possible:
                self.whole_batches.decide(reports)
            return
        if update_check.differ([one.movement for one in reports.values()]):
            raise CutBatchError(
                "the ranks make different updates from one gradient, perhaps by their counts of samples (the last two"
                " differ from DDP's)"
            )
        checksums = {one.checksum for one in reports.values()} - {0}
        if len(checksums) > 1:
            self.require_equal_parts("the ranks do not draw from the same data set with the same seed")
        if len(checksums) > 1 or any(one.objects for one in reports.values()):
            agreed.is_equal = True
            if reports[self._ranks.rank].objects or len(checksums) > 1:
                self._ranks.board.put("equal-parts", self.obstacle.encode())
                if not self._is_obstacle_shown:
                    self._say_obstacle()
            self._follow(None, reports)
            return
        if current is None or current.shares is None:
            return
        if self._option == "auto":
            self._observe(reports, batches_in_step)
        if not all(one.checksum and (one.largest or self._is_fixed) for one in reports.values()):
            return
        limits = {
            rank: math.inf if self._is_fixed and len(reports) >= self._ranks.size else one.largest
            for rank, one in reports.items()
        }
        if not all(limits.values()):
            return
        inputs = dict(agreed.split.in_effect), agreed.is_unequal, limits, current.shares.batch_size
        if inputs != self._planned_for:
            self._planned_for, agreed.parts = inputs, self._parts(current, limits)
            self._announce(agreed.parts, limits, current.shares.batch_size)
        self._follow(agreed.parts, reports)

    def _follow(self, parts: Parts | None, reports: Mapping[int, Report]) -> None:
        self.agreed.parts = parts
        current = self.batches.current
        if current is not None and (current.plans[-1][1] if current.plans else None) != parts:
            current.plans.append((int(max(one.drawn for one in reports.values())), parts))

    def _observe(self, reports: Mapping[int, Report], batches_in_step: int) -> None:
        agreed, parts = self.agreed, self.parts_of_batch()
        current, piece = self.batches.current, self.batches.piece
        assert current is not None and current.shares is not None
        is_typical = piece is not None and piece.usual_size == current.shares.batch_size
        if parts is None or not is_typical or not all(one.seconds and parts.get(rank) for rank, one in reports.items()):
            return
        ranks, seconds = list(reports), [one.seconds for one in reports.values()]
        costs = [time / parts[rank] for rank, time in zip(ranks, seconds, strict=True)]
        agreed.lag = agreed.lag.after(ranks, costs, max(seconds))
        assert piece is not None
        if not agreed.lag.steps:
            return
        if agreed.parts is None or current.parts_of(piece.number, piece.usual_size) == agreed.parts:
            unit = _unit(piece.usual_size)
            self._split.state = agreed.split
            self._split.observe(
                ranks, [parts[rank] // unit for rank in ranks], [one / batches_in_step for one in seconds], 1
            )

    def _parts(self, loader_pass: DividedPass, limits: Mapping[int, float]) -> Parts | None:
        """Return the parts with which the last member ends early. Samples for which none has room are left out."""
        assert loader_pass.shares is not None
        usual, ranks = loader_pass.shares.batch_size, sorted(limits)
        costs = self._costs(ranks)
        unit, left = _unit(usual), usual * self._ranks.size
        smallest = self.smallest_part(usual)
        parts = dict.fromkeys(ranks, 0)
        for rank, cost in zip(ranks, costs, strict=True):
            parts[rank] = smallest if left >= smallest and cost < math.inf else 0
            left -= parts[rank]
        ends = [
            ((parts[rank] + unit) * cost, rank, cost) for rank, cost in zip(ranks, costs, strict=True) if parts[rank]
        ]
        heapq.heapify(ends)
        while left and ends:
            _, rank, cost = heapq.heappop(ends)
            if parts[rank] + unit <= limits[rank]:
                parts[rank] += unit
                left -= unit
                heapq.heappush(ends, ((parts[rank] + unit) * cost, rank, cost))
        return None if parts == dict.fromkeys(range(self._ranks.size), usual) else parts

    def _costs(self, ranks: Sequence[int]) -> tuple[float, ...]:
        self._split.state = self.agreed.split
        return self._split.costs(ranks) if self.agreed.is_unequal or self._is_fixed else (1.0,) * len(ranks)

    def smallest_part(self, usual: int) -> int:
        """Return the fewest samples of a part, for the script's own size of a batch."""
        return min(usual, _NORMALIZED_BATCH if self.has_batch_norm else _unit(usual))

    def _announce(self, parts: Parts | None, limits: Mapping[int, float], usual: int) -> None:
        """Tell the user of the first cut, and of one with other members."""
        if parts is None:
            why = f"batches of {usual} are too small to cut, or fill the memory"
            if self.whole_batches.would_move(self._costs(sorted(limits))):
                self.object(why)
            elif self.agreed.is_unequal and self._shown is None and self.agreed.split.in_effect:
                self._shown = {}
                self._say(f"batches: equal parts, because {why}")
            return
        if self._shown is None or self._shown.keys() != parts.keys():
            self._shown = parts
            self._ranks.board.put("smallest-part", str(max(2, self.smallest_part(usual))).encode())
            sizes = ", ".join(f"{size} on rank {rank}" for rank, size in parts.items())
            missing = usual * self._ranks.size - sum(parts.values())
            lack = f"; {missing} do not fit into the memory, and are left out" if missing else ""
            self._say(f"batches: the {usual * self._ranks.size} samples of all ranks are divided into {sizes}{lack}")
            self._say("batches: what a rank adds up from its own batches, such as a count, is that of its part")

    # ---- a rank that joins

    def state(self) -> tuple[Any, ...]:
        """Return what a rank needs to take the same decisions from now on."""
        plans = [one and one.plans for one in (self.batches.current, self.batches.upcoming)]
        return self.agreed, self.whole_batches.agreed, plans

    def load(self, state: tuple[Any, ...]) -> None:
        """Take the `state` of a member."""
        self.agreed, self.whole_batches.agreed, plans = state
        self._planned_for = None
        for loader_pass, its_plans in zip((self.batches.current, self.batches.upcoming), plans, strict=True):
            if loader_pass is not None:
                loader_pass.plans = its_plans or []

    def begin_other_model(self) -> None:
        """Forget what is known of the loss and of the memory."""
        self.agreed.reduction = self._memory = None
        self._steps = self.largest = 0
        self._loss = LossWatch(self.require_equal_parts)
        self._first_uses.clear()
        self._updates.forget()
        self.batches = TrainingBatches()
        self.agreed.parts = self._planned_for = None


def _unit(usual: int) -> int:
    """Return the number of which parts are multiples. Mixup needs even batches."""
    return 2 if usual % 2 == 0 and usual > 2 else 1
