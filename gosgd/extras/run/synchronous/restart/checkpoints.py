"""Saves checkpoints of synchronous training, and resumes a job from them."""

import logging
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from gosgd.extras.run.journal.frames import OPEN
from gosgd.extras.run.journal.journal import tick_of_step
from gosgd.extras.run.ranks.status import END
from gosgd.extras.run.recovery.script_state import fingerprint
from gosgd.extras.run.synchronous.balancing.division import Mode
from gosgd.extras.run.synchronous.restart.checkpoint_store import Saved
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.early_swaps import EarlySwaps
from gosgd.extras.run.synchronous.restart.positions import LoopPosition, SavedAt, SavePoint
from gosgd.extras.run.synchronous.restart.recovery_server import RecoveryServer
from gosgd.extras.run.synchronous.restart.state_machine import Load, Resume
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

_RESTORED = "restored-journals"
_JOURNAL_TIMEOUT_S, _PAUSE_S = 10.0, 0.002
"""Timeout and polling interval when a checkpoint waits for other ranks' journals. A resume recomputes missing steps."""


class Checkpointer:
    """Saves and restores the run's checkpoint in one process.

    Attributes:
        resumed_at: the number of optimizer steps in the checkpoint that existed when this process started, if any.
        script_resumes: whether the script has loaded its own checkpoint, which takes precedence.
    """

    def __init__(self, context: RankContext, server: RecoveryServer) -> None:
        self._machine = context.machine
        self._ranks = context.ranks
        self._group = context.group
        self._models = context.models
        self._replay = context.replay
        self._journal = context.replay.journal
        self._store = context.store
        self._run = context.run
        self._logs = context.logs
        self._division = context.division
        self._server = server
        self._saved: Saved | None = None
        self._initial_fingerprint: str | None = None
        self.resumed_at: int | None = None
        self.script_resumes = False
        self.swaps = EarlySwaps()
        context.replay.operations.on_begin = lambda key: self.restore(self._machine.on_collective(key.name))

    # ---- resuming

    def read(self) -> None:
        """Read the checkpoint, if there is one, and apply the load-balancing restrictions that are stored in it."""
        may_resume = not self._machine.starts_late  # a restarted or additional worker gets its state from a peer
        saved = self._store.read(verifies=may_resume)
        if saved is None:
            return
        self._saved = saved if may_resume else None
        self.resumed_at = saved.at.updates
        self._division.plan.short_of_memory = set(saved.short_of_memory)
        # A manual resume tries load balancing again, because the user may have fixed the script.
        if saved.obstacle and self._run.may_be_new_start:
            self._division.request_equal_split(saved.obstacle)
            self._division.plan.mode = Mode.EQUAL

    def agree_on_resume(self, has_members: Callable[[], bool]) -> None:
        """Find the newest checkpoint among all initial ranks, and start resuming from it if there is one.

        A host that does not share the run directory may have an older checkpoint. Its ranks leave the process group and
        catch up like restarted ranks.
        """
        ranks = self._ranks
        saved, self._saved = self._saved, None
        own = 0 if saved is None else saved.at.position.number
        # Comparing fingerprints also detects a checkpoint that the script has loaded without `torch.load`.
        self._initial_fingerprint = fingerprint(model.module for model in self._models)
        has_loaded_own = self._store.has_own_checkpoint or self._initial_fingerprint == self._logs.stopped_with
        found = self._group.gather((ranks.rank, own, has_loaded_own))
        newest = max((position for _, position, _ in found), default=0)
        self.script_resumes = bool(newest) and any(has_own for _, _, has_own in found)
        if not newest or self.script_resumes:
            self._store.forget_evaluated()
        elif saved is None or own < newest:
            self._group.leave()
            ranks.wait(lambda: ranks.board.has(_RESTORED) or not has_members())
            self._journal.begin_replay()
        else:
            self._store.check_ranks(saved)
            self._restore_journals(saved, [rank for rank, position, _ in found if position == newest])
            self._begin_resume(saved)

    def note_own_stop(self) -> None:
        """Record the fingerprint of the weights when the script exits on a signal, since it has probably saved them."""
        weights = fingerprint(model.module for model in self._models)
        # Skip unchanged weights, which the next start would match even if the script loaded no checkpoint.
        if self._initial_fingerprint not in (None, weights):
            self._logs.note_own_stop(weights)

    def _restore_journals(self, saved: Saved, resuming: list[int]) -> None:
        """Put the checkpoint's journals on the board, and start replaying as far as all ranks' journals reach."""
        ranks = self._ranks
        self._publish_journals(saved, [ranks.rank])
        if ranks.rank == min(resuming):
            self._publish_journals(saved, set(range(ranks.size)) - set(resuming))
            ranks.board.put(_RESTORED)
        # A rank may have failed before writing its last entries. All ranks must rerun the collectives after that point.
        end = self._journal.end_of(ranks.rank)
        ends = self._group.gather(END if ranks.rank in saved.reached or end == OPEN else end)
        if self._group.members and (dead := set(resuming) - self._group.members.keys()):
            if ranks.rank == min(self._group.members):
                self._publish_journals(saved, dead)
            self._group.gather(None)  # barrier: restarted ranks open these journals once any peer begins a step
        self._journal.begin_replay(horizon=min(tick_of_step(saved.at.position.number), *ends))

    def _publish_journals(self, saved: Saved, of_ranks: Iterable[int]) -> None:
        if saved.journals is not None:
            for rank in of_ranks:
                self._store.archive.restore(saved.journals, Path(self._store.path), rank)

    def _begin_resume(self, saved: Saved) -> None:
        rank = self._ranks.rank
        reached = LoopPosition.from_number(saved.reached[rank]) if rank in saved.reached else None
        self._machine.on_resume(Resume(saved.at, reached, had_ended=self._logs.ended_at == saved.at.position.number))
        self._saved = saved
        self._models.state.write({"weights": saved.state["weights"]}, with_schedules=False)
        line = (
            f"the script fast-forwards through {saved.at.updates:,} steps without computing them, and continues from"
            f" {self._store.path}"
        )
        self._run.log(
            line if saved.journals else f"{line}; metrics accumulated from the losses of those steps are not exact"
        )

    @property
    def has_journals(self) -> bool:
        return self._saved is not None and bool(self._saved.journals)

    def restore(self, load: Load | None) -> None:
        """Load the checkpoint unless `load` is None. Raise a `UserError` if it belongs to a different model."""
        if load is None:
            return
        assert self._saved is not None
        if other := self._models.state.difference(self._saved.state):
            raise UserError(
                f"got a model with the parameter {other}, expected the model saved in {self._store.path}, which has no"
                " parameter with this name and shape; restore the original model, or start a new run"
            )
        self._replay.load(self._saved.state, with_schedules=load is Load.CHECKPOINT_WITH_SCHEDULES)

    def release(self) -> None:
        """Free the checkpoint that `read` has mapped into memory."""
        self._saved = None

    # ---- saving

    def is_writer(self, among: Iterable[int]) -> bool:
        """Return whether this is the lowest live rank that uses this run directory, and so writes the checkpoint.

        The lowest rank is preferred because scripts keep some state only on rank 0.
        """
        ranks = self._ranks
        for rank in among:
            status = ranks.status(rank) if rank < ranks.rank else None
            if status is not None and self._store.shares_directory(status.host):
                has_died = not ranks.may_return(rank, status) and not self._run.has_stopped
                if not has_died:
                    return False
        return True

    def save(self, in_background: bool = False) -> bool:
        """Write the checkpoint, unless another process has claimed it. Return False if writing fails."""
        self.flush_journal()
        at = self._save_point()
        return not self._store.claims_checkpoint(at.position) or self._write(at, in_background=in_background)

    def save_final(self) -> None:
        """Write the checkpoint at the end of the script, and delete the weights of earlier evaluations.

        They are kept if rank 0 is missing, because a resume may then have to write the script's files.
        """
        self.flush_journal()
        at, has_rank_0 = self._save_point(has_script_ended=True), 0 in self._group.members
        if self._store.claims_checkpoint(at.position):
            self._write(at, with_evaluated=not has_rank_0)
        if has_rank_0:
            self._store.forget_evaluated()

    def save_to_restart_all(self, reason: str, obstacle: str = "") -> bool:
        """Write the checkpoint from which all ranks restart. An `obstacle` is a reason to disable load balancing."""
        _log.warning("%s; all ranks start again from step %d", reason, self._machine.updates)
        self.flush_journal()
        return self._write(self._save_point(), obstacle=obstacle)

    def flush_journal(self) -> None:
        """Put all entries of this rank's journal on the board, where the writer of a checkpoint collects them."""
        self._journal.publish()
        self._journal.write(waits=True)

    def _save_point(self, has_script_ended: bool = False) -> SavedAt:
        awaited = self._replay.operations.awaited
        collective = awaited.name if awaited and awaited.position == self._machine.position.number else None
        return self._machine.place_of_checkpoint(collective, has_script_ended)

    def _write(self, at: SavedAt, obstacle: str = "", with_evaluated: bool = True, in_background: bool = False) -> bool:
        server, size = self._server, self._ranks.size
        reached = server.positions_of_missing_ranks()
        if at.point is SavePoint.STEP_START:
            self._wait_for_journals([rank for rank in range(size) if rank not in reached], at.position)

        def read() -> Saved:
            state = self._models.state.read(is_whole=True)
            short_of_memory = sorted(self._division.plan.short_of_memory)
            return Saved(at, state, size, obstacle, short_of_memory, reached, self._store.archive.collect())

        with self._replay.unwatched:
            if at.point is SavePoint.IN_COLLECTIVE:
                server.warn_of_changed_weights("a resume", is_known=self.swaps.has_swapped())
            return self._store.save(read, server.all_kept() if with_evaluated else [], in_background)

    def _wait_for_journals(self, members: list[int], position: LoopPosition) -> None:
        """Wait, with a timeout, until `members` have written their journals up to the step at `position`."""
        ranks, deadline = self._ranks, time.monotonic() + _JOURNAL_TIMEOUT_S
        for rank in members:
            while self._journal.will_reach(rank, tick_of_step(position.number)) and time.monotonic() < deadline:
                if not ranks.responds(rank, status := ranks.status(rank)) or (status and not status.in_exchange):
                    break
                time.sleep(_PAUSE_S)
