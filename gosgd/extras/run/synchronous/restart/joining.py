"""The ways in which a process starts training: from the first step, from a checkpoint, or from a peer's state."""

import logging
import time

from gosgd.extras.run.collectives.roll_call import LostRankError
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.recovery.script_state import fingerprint
from gosgd.extras.run.synchronous.balancing.division import EQUAL_PARTS
from gosgd.extras.run.synchronous.restart.catch_up import CatchUp
from gosgd.extras.run.synchronous.restart.checkpoints import Checkpointer
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.positions import FIRST_POSITION, LoopPosition
from gosgd.extras.run.synchronous.restart.progress import ReplayProgress
from gosgd.extras.run.synchronous.restart.published_status import update_status
from gosgd.extras.run.synchronous.restart.recovery_server import RecoveryServer
from gosgd.extras.run.synchronous.restart.snapshots import GroupMembership
from gosgd.extras.run.synchronous.restart.state_machine import Load, Resume, Role
from gosgd.extras.run.synchronous.step.step_group import GroupMember
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

ADVICE_TO_JOIN = "start the job with --exchange method=gosgd"
_POLL_S = 0.2
"""Interval at which a replay polls the other ranks while it is far from catching up."""


class Joining:
    """Carries out the role transitions of one process, and publishes them in its status."""

    def __init__(
        self,
        context: RankContext,
        process: ScriptProcess,
        checkpoints: Checkpointer,
        catch_up: CatchUp,
        server: RecoveryServer,
    ) -> None:
        self._machine = context.machine
        self._ranks = context.ranks
        self._group = context.group
        self._models = context.models
        self._replay = context.replay
        self._journal = context.replay.journal
        self._run = context.run
        self._logs = context.logs
        self._division = context.division
        self._clock = context.clock
        self._process = process
        self._checkpoints = checkpoints
        self._catch_up = catch_up
        self._server = server
        self._progress = ReplayProgress(context.run.log)
        self._next_poll = 0.0
        update_status(self._ranks, self._machine)

    # ---- the start of the training

    def prepare_training(self) -> None:
        """Read the checkpoint, then open the journal or connect the initial ranks. Called for the first DDP model."""
        self._checkpoints.read()
        self._logs.prepare_training()
        if self._machine.starts_late:
            if self._checkpoints.resumed_at and self._ranks.own.earlier == FIRST_POSITION.for_status():
                self._catch_up.wait_for_first_step()  # the active ranks may still be restoring this rank's journal
            self._journal.begin_replay()
        else:
            self._group.connect_initial_ranks()

    def first_position(self) -> LoopPosition:
        """Return this process's start position, which is later if a restarted script has loaded its own checkpoint."""
        if not self._machine.starts_late:
            return FIRST_POSITION
        weights = fingerprint(model.module for model in self._models)
        return LoopPosition.from_number(
            (self._process.own_checkpoint or self._catch_up.position_of_weights(weights)).step
        )

    def begin_training(self) -> None:
        """Start training, resuming from the checkpoint, or catching up with peers. Called at the first forward pass."""
        machine, ranks, own = self._machine, self._ranks, self._ranks.own
        self._run.begin()
        self._models.prepare_state()  # must record the models before they change
        machine.on_training_start(self.first_position())
        own.position = machine.position.for_status()
        if machine.is_member:
            self._server.publish_fingerprint()
            self._group.members = dict.fromkeys(range(ranks.size), GroupMember(None))
            self._division.plan.account.deaths.update(self._run.earlier_deaths())
            update_status(ranks, machine, resets_in_step=True)
            ranks.announce()
            self._checkpoints.agree_on_resume(self._catch_up.has_members)
        self._continue_logs()
        if not machine.trains or not self._group.members:
            self._replay.note_stale_weights()
        ranks.on_announcement()

    def _continue_logs(self) -> None:
        resume = self._machine.resume
        logged_until = self._ranks.own.earlier.step
        if resume is not None:
            logged_until = (resume.reached or resume.saved_at.position).number
        if resume is not None and resume.had_ended:
            self._run.log(
                "the script has already finished once; it overwrites no file unless it trains for more steps", key="end"
            )
        # If gosgd does not replay, the script may have resumed on its own in a way that gosgd cannot detect.
        replays = resume is not None or not (self._machine.trains and self._group.members)
        self._logs.begin_training(replays and not self._checkpoints.script_resumes, logged_until)

    # ---- the replay

    def is_near_end_of_replay(self) -> bool:
        """Return whether this process may train within a few steps, so that its `DataLoader` must load real batches."""
        machine = self._machine
        if machine.resume is not None:
            return machine.resume.saved_at.position.number - machine.position.number <= self._replay.batches.lead
        return machine.role is not Role.REPLAYING or machine.is_near_members

    def is_poll_due(self) -> bool:
        """Return whether a replay should now exchange positions with the other ranks, and if so log its progress."""
        journal, now = self._journal, time.monotonic()
        is_far = journal.replays and self._models.are_warm and journal.to_last_step > self._replay.batches.lead
        if is_far and now < self._next_poll:
            return False
        self._next_poll = now + _POLL_S
        self._progress.update(self._ranks.rank, self._machine.position.number, self._end_of_replay)
        return True

    def _end_of_replay(self) -> int:
        resume = self._machine.resume
        others = (status.met.step for status in self._ranks.others().values() if status is not None)
        return max([(resume.saved_at.position if resume else self._machine.position).number, *others])

    def check_membership(self) -> None:
        """Start replaying if the active ranks have continued without this process."""
        if self._group.members or not self._machine.is_member:
            return
        ranks = self._ranks
        _log.warning(
            "rank %d dropped out at step %d (the other ranks continued without it) and is catching up",
            ranks.rank,
            self._machine.updates,
        )
        self._machine.on_left_behind()
        self._checkpoints.release()
        if not self._journal.replays:
            self._journal.note_left_behind()
        update_status(ranks, self._machine, resets_in_step=True)
        ranks.announce()

    def check_extra_worker(self) -> None:
        if self._ranks.is_extra_worker and (reason := self._ranks.board.get(EQUAL_PARTS)) is not None:
            self._group.leave()
            raise UserError(f"an additional worker would get no samples, because {reason.decode()}; {ADVICE_TO_JOIN}")

    # ---- the end of the replay

    def load_state_for_step(self) -> None:
        """At the start of a replayed step, load the current training state if the replay has caught up."""
        machine = self._machine
        if machine.resume is None:
            self._ask_members()
        elif machine.is_at_checkpoint:
            self._end_resume(machine.resume)

    def _end_resume(self, resume: Resume) -> None:
        self._checkpoints.restore(self._machine.load_to_end_resume())
        has_journals, updates = self._checkpoints.has_journals, resume.saved_at.updates
        self._checkpoints.release()
        inexact = self._end_replay(updates)
        if inexact and has_journals:  # without journals, `Checkpointer` has already logged the inexactness
            self._run.log(f"rank {self._ranks.rank} trains from step {updates} on{inexact}")

    def _ask_members(self) -> None:
        self.check_extra_worker()
        self._machine.on_rejoin_attempt()
        update_status(self._ranks, self._machine, resets_in_step=True)
        answer = self._catch_up.wait_at_step_start(self._models.are_warm, self._replay.batches.lead)
        if answer is None:
            self._machine.on_left_behind()
            return
        membership = answer.snapshot.membership
        assert membership is not None
        load = self._machine.on_peer_state(answer.snapshot.position, membership.updates, membership.is_of_step_start)
        update_status(self._ranks, self._machine)
        self._replay.load(answer.snapshot.state, with_schedules=load is Load.PEER_STATE_WITH_SCHEDULES)
        if membership.is_at(self._ranks.own.position):
            self._journal.end_replay()
        self._division.plan = membership.plan
        if answer.admits:
            if not membership.used <= {one.number for one in self._models if one.is_used}:
                raise LostRankError(
                    f"the restarted rank {self._ranks.rank} cannot rejoin, because the other ranks use a DDP model that"
                    " it has not used yet"
                )
            self._join(membership)

    def rejoin_pending_all_reduce(self) -> None:
        """Join the gradient all-reduce in which the active ranks are waiting, if they have the same weights."""
        machine, ranks = self._machine, self._ranks
        static = (one for one in self._models if one.has_static_graph and not one.is_warm)
        # DDP's warm-up would issue different collectives here than on the peers.
        if any(one.syncs < machine.updates_of_peer for one in static):
            return
        membership = self._catch_up.wait_for_invitation()
        if membership is not None and machine.may_rejoin_all_reduce(membership.updates):
            # Count this rank's failure, as the active ranks do when they form the next process group.
            membership.plan.account.deaths[ranks.rank] += ranks.rank in membership.seats
            self._join(membership)
            machine.on_step_joined()
            update_status(ranks, machine)
            ranks.announce()

    def _join(self, membership: GroupMembership) -> None:
        self._division.plan = membership.plan
        self._group.enter(membership.seats, membership.standing)
        line = f"rank {self._ranks.rank} trains from step {membership.updates} on, with the state of the others"
        self._run.log(line + self._end_replay(membership.updates))

    def _end_replay(self, updates: int) -> str:
        """Start training. Return a suffix for the log message that says what was not restored exactly."""
        ranks, own = self._ranks, self._ranks.own
        self._machine.on_recovered(updates)
        inexact = self._replay.end()
        self._progress.clear()
        self._clock.restart(is_timed=False)
        own.earlier = min(own.earlier, own.position)
        update_status(ranks, self._machine, resets_in_step=True)
        ranks.on_announcement()
        return inexact
