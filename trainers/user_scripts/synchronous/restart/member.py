"""The place of one process among the members: it founds the job, catches up, admits others, stops and completes."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import NamedTuple

from gosgd.configs.support.errors import UserError
from gosgd.gossip.membership.member import Finish
from gosgd.gossip.synchronous.commits import Standing
from gosgd.trainers.user_scripts import deviations
from gosgd.trainers.user_scripts.collectives.roll_call import LostRankError
from gosgd.trainers.user_scripts.files.job_marks import Stopped
from gosgd.trainers.user_scripts.health.replicas import ReplicaWatch
from gosgd.trainers.user_scripts.process import ScriptProcess
from gosgd.trainers.user_scripts.ranks.status import START, Position
from gosgd.trainers.user_scripts.recovery.log_files import LogFiles
from gosgd.trainers.user_scripts.recovery.script_state import fingerprint
from gosgd.trainers.user_scripts.synchronous.balancing.division import EQUAL_PARTS, Division, Plan
from gosgd.trainers.user_scripts.synchronous.balancing.ledger import Ledger
from gosgd.trainers.user_scripts.synchronous.balancing.step_clock import StepClock
from gosgd.trainers.user_scripts.synchronous.restart.catch_up import NEVER, CatchUp
from gosgd.trainers.user_scripts.synchronous.restart.checkpoint_store import CheckpointStore, Saved
from gosgd.trainers.user_scripts.synchronous.restart.checkpoints import Checkpoints
from gosgd.trainers.user_scripts.synchronous.restart.evaluation_weights import ShownWeights
from gosgd.trainers.user_scripts.synchronous.restart.recovery_server import RecoveryServer
from gosgd.trainers.user_scripts.synchronous.restart.replay import Replay
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords
from gosgd.trainers.user_scripts.synchronous.signal_handlers import SignalHandlers
from gosgd.trainers.user_scripts.synchronous.step.models import Models
from gosgd.trainers.user_scripts.synchronous.step.reports import Report
from gosgd.trainers.user_scripts.synchronous.step.step_group import Seat, StepGroup
from gosgd.trainers.user_scripts.synchronous.step.steps import Role, Step, Steps, after_backward

_log = logging.getLogger("gosgd")

_LOOK_S = 0.02
_LOOK_BETWEEN_STEPS_S = 0.2
"""A look between two steps delays the next one, unlike a look during a wait."""
_SLOW_LINK = 1 / 3
_NO_BACKUP = "its GPU has no room for a backup of the gradient during the all-reduce"
ADVICE_TO_JOIN = "start the job with --exchange method=gosgd"


class StepAbandonedError(RuntimeError):
    """The sum of a backward pass cannot be right, and all ranks can start again from the beginning of its step."""


class Membership(NamedTuple):
    """What a process needs beside the state of the script to go on as the members do.

    Attributes:
        used: the numbers of the models that have been trained.
        is_at_start: whether the step has had no update yet, so that the schedules are those of its beginning.
        began_at: the position of that step.
    """

    steps: int
    used: set[int]
    seats: dict[int, Seat]
    standing: Standing
    plan: Plan
    is_at_start: bool
    began_at: Position


class Member:
    """One process, whether or not it is a member at present.

    Attributes:
        stop_is_asked: whether this process has got a stop signal.
    """

    def __init__(
        self,
        process: ScriptProcess,
        run: RunRecords,
        store: CheckpointStore,
        steps: Steps,
        models: Models,
        division: Division,
        logs: LogFiles,
        handlers: SignalHandlers,
    ):
        self._process = process
        self._logs = logs
        self._handlers = handlers
        self._ranks = ranks = process.ranks
        self._run = run
        self._store = store
        self._steps = steps
        self._models = models
        self._division = division
        run.deviations.present_step = lambda: steps.count
        self.group = StepGroup(ranks, self)
        self.ledger = Ledger(ranks, self.group)
        self.clock = StepClock()
        self.replicas = ReplicaWatch(ranks, lambda: [(one.module, one.synchronized) for one in models])
        self.replay = replay = Replay(ranks, steps, models, run.log, self._is_near)
        self._journal = replay.journal
        self.catch_up = CatchUp(ranks, store.read_snapshot)
        self._server = RecoveryServer(ranks, self.group, models, self._membership)
        self.checkpoints = Checkpoints(ranks, run, store, steps, models, division, self._server, replay)
        self.weights = ShownWeights(ranks, run, store, steps, replay, self.checkpoints, self.catch_up, self._server)
        self._due = Report()
        self._look_at = self._look_between_steps_at = self._look_in_sum_at = self._announce_at = 0.0
        self._stopping: list[int] = []
        self._shadowed_steps = -1
        self._lacking: set[int] = set()
        self.stop_is_asked = False
        ranks.waiting, ranks.before_missing_part = self.clock.paused, self._stop_if_asked
        self.is_behind = ranks.own.earlier > START or ranks.is_guest
        if self.is_behind:
            ranks.behind_until = NEVER

    def _is_near(self) -> bool:
        if self._steps.role is Role.RESUMES:
            return self.checkpoints.distance <= self.replay.batches.lead
        return self._steps.role is not Role.REPEATS or self.catch_up.is_near

    def prepare_training(self) -> None:
        """Take note of the script's first DDP."""
        self.checkpoints.read()
        self._logs.prepare_training()
        if self.is_behind:
            self._journal.begin_to_repeat()
        else:
            self.group.connect_founders()

    def first_position(self) -> Position:
        """Return where a process begins that is behind. Its script may have loaded a checkpoint of its own."""
        weights = fingerprint(model.module for model in self._models)
        return self._process.own_checkpoint or self.catch_up.position_of_weights(weights)

    # ---- the beginning of a step

    def begin_step(self) -> None:
        """Take the role that this process has in the next step."""
        steps, own, checkpoints = self._steps, self._ranks.own, self.checkpoints
        if steps.role is Role.STARTS:
            self._begin_training()
        before, steps.present = steps.present.began_at, Step(own.position, has_updated=False)
        steps.present.is_in_forward = True
        self.replay.begin_step()
        self._logs.begin_step(own.position.step)
        self._process.collectives.begin_step(before if steps.trains and self.group.has_all_founders else None)
        if steps.is_behind and not self._is_time_to_look():
            return
        for model in self._models:
            model.rebuild_buckets()
        self.check()
        if steps.role in (Role.REPEATS, Role.SHADOWS):
            self._approach()
        if checkpoints.saved is not None and checkpoints.distance <= 0:
            self._continue_from(checkpoints.saved)
        if steps.role is Role.TRAINS:
            self._serve_between_steps()
        if steps.is_member:
            own.met = own.position
        self._ranks.announce()

    def _continue_from(self, saved: Saved) -> None:
        if not self.checkpoints.is_in_place:
            self.checkpoints.load(with_schedules=saved.is_at_step)
        self._steps.count, self.checkpoints.saved = saved.steps, None
        if (inexact := self._become_member()) and saved.journals:  # otherwise the first line has said it
            self._run.log(f"rank {self._ranks.rank} trains from step {saved.steps} on{inexact}")

    def _is_time_to_look(self) -> bool:
        """Return whether a replay has to tell the others where it is, and to see where they are."""
        journal, now = self._journal, time.monotonic()
        is_far = journal.repeats and self._models.are_warm and journal.to_last_step > self.replay.batches.lead
        if is_far and now < self._announce_at:
            return False
        self._announce_at = now + _LOOK_BETWEEN_STEPS_S
        self.replay.show_progress(self._goal)
        return True

    def _goal(self) -> int:
        others = (status.met.step for status in self._ranks.others().values() if status is not None)
        return max(self._ranks.own.position.step + self.checkpoints.distance, *others, 0)

    def _begin_training(self) -> None:
        """Begin as a founder, from the checkpoint of the run, or behind the others."""
        ranks, own, state = self._ranks, self._ranks.own, self._models.state
        self._run.begin()
        state.weight_bytes()  # it has to see the models before they change
        own.position = Position(1, 0, 0)
        if self.is_behind:
            own.position = self.first_position()
            self._steps.role, self.checkpoints.saved = Role.REPEATS, None
        else:
            self._server.note_weights()
            self._steps.role = Role.TRAINS
            self.group.members = dict.fromkeys(range(ranks.size), Seat(None))
            self._division.plan.account.deaths.update(self._run.earlier_deaths())
            own.in_exchange = own.in_step = True
            ranks.announce()
            self.checkpoints.resume(self.group, self.catch_up.has_members)
        self._handlers.install(self._interrupt)
        self._continue_logs()
        if not self._steps.trains or not self.group.members:
            self.replay.note_stale_weights()
        ranks.on_announcement()

    def _continue_logs(self) -> None:
        ranks, saved = self._ranks, self.checkpoints.saved
        shown_until = ranks.own.earlier.step
        if saved is not None:
            shown_until = saved.reached.get(ranks.rank, saved.snapshot.position.step)
            self.checkpoints.had_ended = self._logs.ended_at == saved.snapshot.position.step
        if self.checkpoints.had_ended:
            self._run.log("the script has run to its end before; unless it trains on, it overwrites no file", key="end")
        self._logs.begin_training(not self.checkpoints.script_resumes, shown_until)
        if self._steps.trains and self.group.members and self._logs.printed_until > 0:
            self._run.log(
                "there is no checkpoint; the script computes its steps again, and logs only new ones", key="anew"
            )

    def _approach(self) -> None:
        """Wait if this process has reached the members, and take what they send."""
        ranks, steps = self._ranks, self._steps
        self.check_use_of_guest()
        snapshot = self.catch_up.begin_step(self._models.are_warm, self.replay.batches.lead)
        steps.role = Role.REPEATS if snapshot is None else Role.SHADOWS
        if snapshot is None:
            return
        membership: Membership = snapshot.membership
        self.replay.load(snapshot.state, with_schedules=membership.is_at_start)
        if membership.is_at_start and membership.began_at == ranks.own.position:
            self._journal.end_repetition()
        self._division.plan, self._shadowed_steps = membership.plan, membership.steps
        if self.catch_up.is_admitted:
            if not membership.used <= {one.number for one in self._models if one.is_used}:
                raise LostRankError(f"the restarted rank {ranks.rank} has not used all models that the others have")
            self._enter(membership)

    def check_use_of_guest(self) -> None:
        """Raise a `UserError` if this process has joined a job in which it would get no rows."""
        if self._ranks.is_guest and (reason := self._ranks.board.get(EQUAL_PARTS)) is not None:
            self.group.leave()
            raise UserError(f"a further worker would get no samples, because {reason.decode()}; {ADVICE_TO_JOIN}")

    def take_seat(self) -> None:
        """Become a member at a sum of gradients, if the others wait for it there and have not changed their weights."""
        static = (one for one in self._models if one.has_static_graph and not one.is_warm)
        if any(one.syncs < self._shadowed_steps for one in static):  # its operations still differ from theirs
            return
        membership: Membership | None = self.catch_up.await_seat()
        if membership is not None and membership.steps == self._shadowed_steps:
            rank = self._ranks.rank
            membership.plan.account.deaths[rank] += rank in membership.seats  # the others count it when they meet
            self._enter(membership)
            self._ranks.own.met = self._steps.present.began_at
            self._ranks.announce()

    def _enter(self, membership: Membership) -> None:
        self._steps.count, self._division.plan = membership.steps, membership.plan
        self.group.enter(membership.seats, membership.standing)
        line = f"rank {self._ranks.rank} trains from step {membership.steps} on, with the state of the others"
        self._run.log(line + self._become_member())

    def _membership(self) -> Membership:
        used, group = {one.number for one in self._models if one.syncs}, self.group
        step, plan = self._steps.present, self._division.plan
        return Membership(self._steps.count, used, group.members, group.standing, plan, not step.updates, step.began_at)

    def _become_member(self) -> str:
        """Return what is not exact, as the end of a line for the user."""
        ranks, own = self._ranks, self._ranks.own
        self._steps.role, self._due = Role.TRAINS, Report()
        inexact = self.replay.end()
        self.clock.restart(is_timed=False)
        ranks.behind_until = START
        own.earlier = min(own.earlier, own.position)
        own.wants, own.in_exchange, own.in_step = None, True, not ranks.is_guest
        ranks.on_announcement()
        return inexact

    def check(self) -> None:
        """Begin to catch up if the others have left this member behind."""
        if self._steps.is_member and not self.group.members:
            _log.warning("rank %d was left behind at step %d, and catches up", self._ranks.rank, self._steps.count)
            self._steps.role, self.checkpoints.saved = Role.REPEATS, None
            if not self._journal.repeats:
                self._journal.note_left_behind()
            own = self._ranks.own
            own.in_exchange = own.in_step = False
            self._ranks.behind_until = NEVER
            self._ranks.announce()

    def _serve_between_steps(self) -> None:
        """Do what needs the state at rest: admit a process, write the metrics and the checkpoint, stop."""
        self._logs.ended_at = None  # the script trains on
        due, self._due = self._due, Report()
        account = self._division.plan.account
        if due.applicant >= 0 and int(due.applicant) not in self.group.members:
            self.clock.is_timed = False
            self._server.admit(int(due.applicant), int(due.generation))
        if time.monotonic() >= self._look_between_steps_at or self._server.applicant:
            self._look_between_steps_at = time.monotonic() + _LOOK_BETWEEN_STEPS_S
            self._look(is_waiting=False)
            self.check()
            if account.link_fraction > _SLOW_LINK:
                advice = "on a slow link, --exchange method=async_diloco needs far fewer bytes"
                self._run.log(f"the all-reduce takes {account.link_fraction:.0%} of a step; {advice}", key="link")
        self._run.count_step(self._steps.count, account)
        self.replicas.begin_step(self._steps.count)
        if due.stops and self.stop_is_asked:
            self._stop(is_at_step=True, saves=self._is_writer(self._stopping))
        if not self.stop_is_asked and self._store.is_checkpoint_due(lambda: self._is_writer(self.group.members)):
            self.clock.is_timed = False
            self.checkpoints.save(is_at_step=True, in_background=True)
        if due.stops:  # a sum in place that began without the leaving rank might destroy this one's gradient
            self.group.expect_departure()

    def _is_writer(self, among: Iterable[int]) -> bool:
        """Return whether this rank writes the checkpoint. Scripts keep some state on rank 0 alone."""
        ranks = self._ranks
        for rank in among:
            status = ranks.status(rank) if rank < ranks.rank else None
            if status is not None and self._store.shares_directory(status.host):
                has_died = not ranks.may_return(rank, status) and not self._run.has_stopped
                if not has_died:
                    return False
        return True

    # ---- the rest of a step

    def move_to(self, step: int) -> None:
        """Take note of a new position."""
        self._ranks.own.position = Position(1, 0, step)
        if self._steps.role is not Role.TRAINS:
            self._ranks.on_announcement()

    def read_reports(self) -> None:
        """Take note of the last sum of a backward pass."""
        reports = {rank: Report.decode(data) for rank, data in self.group.reports.items()}
        self.clock.restart()
        self._division.add_reports(reports)
        self.move_to(after_backward(int(max(one.position for one in reports.values()))))
        applying = next((one for one in reports.values() if one.applicant >= 0), self._due)
        self._due = applying._replace(stops=self._due.stops or any(one.stops for one in reports.values()))
        self._stopping = [rank for rank, one in reports.items() if one.stops]
        lacking = set(range(self._ranks.size)) - reports.keys()
        for rank in sorted(lacking - self._lacking):
            line = f"from step {self._steps.count} on the job lacks the samples of rank {rank}"
            self._run.log(line)
            deviations.record(line)
        self._lacking = lacking
        if len(lacking) == self._ranks.size:
            raise LostRankError("all ranks that have samples are lost, and workers that have joined have none")
        summed = self._steps.present.summed
        parameters = [one for model in summed for one in model.synchronized]
        self.ledger.settle([model.number for model in summed], parameters, reports.values())

    def count_update(self) -> None:
        """Count the first update after a backward pass, also if a `GradScaler` has skipped it."""
        step, own, checkpoints = self._steps.present, self._ranks.own, self.checkpoints
        if step.has_updated or own.position.step == 0:
            return
        step.has_updated, step.holds_sum = True, False
        step.updates += 1
        self._steps.count += 1
        self.move_to(own.position.step + 1)
        if not self._steps.trains:
            self.replay.note_stale_weights()
        if checkpoints.saved is not None and not checkpoints.saved.is_at_step and checkpoints.distance <= 0:
            step.is_last_repeated = True  # a second optimizer may follow, and has to be skipped too
            checkpoints.load(with_schedules=False)
            self._ranks.on_announcement()
        elif self._steps.role is Role.REPEATS and not self._journal.repeats and own.position == self.catch_up.end:
            self.replay.load(self.catch_up.final_state().state, with_schedules=False)

    # ---- what the group asks; see `StepGroup`

    def report(self) -> bytes:
        self._journal.write()
        self._ranks.drain()
        rank, generation = self._server.applicant or (-1, 0)
        seconds, whole_s = self.clock.seconds()
        report = self._division.report()._replace(
            seconds=seconds,
            whole_s=whole_s,
            data_s=self.clock.data.seconds,
            ledger=self.ledger.checksum([model.number for model in self._steps.present.summed]),
            position=self._ranks.own.position.step,
            applicant=rank,
            generation=generation,
            stops=self.stop_is_asked and not self._handlers.script_has_time,
        )
        return report.encode()

    def note_loss(self, rank: int) -> None:
        self._run.end_if_all_start_again()
        self._abandon_step_if_stopping()
        self.clock.is_timed = False
        status = self._ranks.status(rank)
        if (status is None or not status.ended) and not self._run.has_stopped:
            self._division.plan.account.deaths[rank] += 1
        elif rank < self._ranks.size and self.catch_up.end != NEVER:
            raise LostRankError(
                f"the script has ended on rank {rank} after {self._steps.count} steps, while this rank trains on; all"
                " ranks must make the same number of steps, as under torchrun"
            )

    def may_wait_for(self, rank: int, has_gradient: bool) -> bool:
        step = self._steps.present
        self._run.end_if_all_start_again()
        self._abandon_step_if_stopping()
        if self.stop_is_asked or self._steps.role is not Role.TRAINS:
            return False
        if not has_gradient:
            self._abandon_step_if_possible([rank], self._lost_gradient)
        if step.holds_sum:  # the restarted rank would lack that part of its gradient
            self._abandon_step_if_possible([rank], f"rank {rank} has died between two sums of one update")
            return False
        count, status = self._steps.count, self._ranks.status(rank)
        if status is not None and (status.host != self._ranks.own.host or self._ranks.responds(rank, status)):
            self._run.log(f"step {count} waits for the restart of rank {rank}", key=f"waits-{rank}-{count}")
        self._server.offer_seat()
        return True

    def note_minority(self, unreachable: Sequence[int]) -> None:
        self._abandon_step_if_stopping()
        if all(self._ranks.is_out_of_reach(rank) for rank in unreachable):
            count, names = self._steps.count, ", ".join(map(str, unreachable))
            line = f"step {count} waits for rank {names}, which is out of reach and may be training without this host"
            self._run.log(line, logging.WARNING, key=f"minority-{count}")

    @property
    def _lost_gradient(self) -> str:
        return f"rank {self._ranks.rank} has lost its gradient with another rank, because {_NO_BACKUP}"

    def note_lost_gradient(self, missing: Sequence[int]) -> None:
        self._abandon_step_if_possible(missing, self._lost_gradient)
        line = f"step {self._steps.count} lacks the gradient of rank {self._ranks.rank}, because {_NO_BACKUP}"
        deviations.warn(line)

    def _abandon_step_if_stopping(self) -> None:
        """A job that stops restarts no rank. It resumes with the whole step."""
        step = self._steps.present
        if self.stop_is_asked and step.is_in_backward and step.can_be_repeated:
            raise StepAbandonedError

    def _abandon_step_if_possible(self, missing: Sequence[int], reason: str) -> None:
        ranks, step = self._ranks, self._steps.present
        will_return = bool(missing) and not any(ranks.is_lost(rank, ranks.status(rank)) for rank in missing)
        if will_return and step.is_in_backward and step.can_be_repeated and self._run.can_start_all_again:
            raise StepAbandonedError(reason)

    def leave_step(self, error: StepAbandonedError) -> None:
        """End the script, which must not catch the error and go on with this gradient."""
        if not self.stop_is_asked:
            self._run.start_all_again(self.checkpoints.save_to_start_again(str(error)))
        self._stop(is_at_step=True)

    def _stop(self, is_at_step: bool, saves: bool = True) -> None:
        self.checkpoints.complete_journal()
        has_saved = not saves or self.checkpoints.save(is_at_step)
        self.group.leave()
        self._store.wait_for_checkpoint()
        self._run.stop(has_saved)

    # ---- waits, signals and the end

    def while_waiting(self) -> None:
        """Answer the other processes during a wait."""
        if time.monotonic() < self._look_at:
            return
        self._look_at = time.monotonic() + _LOOK_S
        self._process.collectives.serve()
        self._journal.write()
        if not self._steps.is_member or self._server.is_admitting:
            return
        # In a sum they wait only for a restart. An admitted process may pass the end of an epoch on its way there.
        is_waiting = not self.group.is_waiting or self.group.awaits_restart
        if is_waiting:
            self._ranks.announce()
        elif time.monotonic() < self._look_in_sum_at:  # the group itself watches its members in a sum
            return
        else:
            self._look_in_sum_at = time.monotonic() + _LOOK_BETWEEN_STEPS_S
        if any(self._ranks.is_returning(*other) for other in self._ranks.others().items()):
            self._journal.publish()
        self._look(is_waiting)
        if self.stop_is_asked and not self.group.is_waiting:
            self._stop_if_waiting_in_vain()

    def _stop_if_waiting_in_vain(self) -> None:
        """Stop in an operation of the script for which a rank has left, or is dead. A stopping job restarts none."""
        ranks = self._ranks
        if self._run.has_stopped:
            self._store.wait_for_checkpoint()
            self._run.stop(has_saved=True)
        is_missing = any(ranks.is_returning(rank, status) for rank, status in ranks.others().items())
        if is_missing:
            self._stop_if_asked()

    def _stop_if_asked(self) -> None:
        if self.stop_is_asked and self._steps.present.can_be_repeated:
            self._stop(is_at_step=not self._steps.present.has_updated)

    def _look(self, is_waiting: bool) -> None:
        self._look_at = time.monotonic() + _LOOK_S
        self._server.look()
        self._server.answer(is_waiting)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        role = self._steps.role
        if role not in (Role.TRAINS, Role.PLAIN):  # the script would save weights that are not the job's
            raise Stopped(0)
        self.stop_is_asked = True
        self._handlers.call_script(number, frame)
        if role is Role.PLAIN and not self._handlers.were_called:
            raise Stopped(0)

    def complete(self) -> None:
        """Complete the training after the script has ended without an error.

        Raises:
            LostRankError: the script has ended before it had repeated its earlier steps.
        """
        steps, checkpoints = self._steps, self.checkpoints
        if checkpoints.saved is not None and steps.present.is_last_repeated:
            steps.count, checkpoints.saved, steps.role = checkpoints.saved.steps, None, Role.TRAINS
        if steps.role is Role.TRAINS and self._handlers.were_called:
            # The journal may have the script's decision to end, which a resumed script would take again.
            line = "the script has handled the stop signal and has ended by itself, so gosgd writes no checkpoint"
            self._run.log(line, key="own-handler")
            self._store.wait_for_checkpoint()
            self._run.complete([], interrupted=True)
        elif steps.role is Role.TRAINS:
            self._logs.note_end(self._ranks.own.position.step)
            self._division.end_step()
            account = self._division.plan.account
            with self.replay.recorder.safeguard:
                self._server.keep(is_needed=True)
            self._run.count_step(steps.count, account)
            is_final = 0 in self.group.members  # otherwise a resume may have to write the script's files
            checkpoints.save(is_at_step=False, is_final=is_final)
            if is_final:
                self._store.forget_evaluated()
            self._server.complete()
            self._store.wait_for_checkpoint()
            self._run.complete(account.lines() if self._ranks.rank == min(self.group.members) else [])
        elif steps.role is Role.PLAIN:
            self._store.wait_for_checkpoint()
            self._run.leave(Finish.ALL_STEPS_DONE)
        elif steps.is_followed and (checkpoints.saved or self.catch_up.members_are_past(self._ranks.own.position)):
            raise LostRankError(
                f"the script has ended after {steps.count} steps on rank {self._ranks.rank}, while it repeated earlier"
                " steps; its model is not the final one"
            )
