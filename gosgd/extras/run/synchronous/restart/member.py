"""Feeds the events of each training step to the state machine, and carries out its decisions."""

import time

from gosgd.extras.run import deviations
from gosgd.extras.run.collectives.roll_call import LostRankError
from gosgd.extras.run.health.replicas import ReplicaWatch
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.ranks.status import NEVER, Status
from gosgd.extras.run.signal_handlers import SignalHandlers
from gosgd.extras.run.synchronous.balancing.ledger import WorkLedger
from gosgd.extras.run.synchronous.restart.catch_up import CatchUp
from gosgd.extras.run.synchronous.restart.checkpoints import Checkpointer
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.evaluation_weights import EvaluationWeights
from gosgd.extras.run.synchronous.restart.faults import FaultHandler
from gosgd.extras.run.synchronous.restart.joining import Joining
from gosgd.extras.run.synchronous.restart.positions import LoopPosition
from gosgd.extras.run.synchronous.restart.progress import ReplayProgress
from gosgd.extras.run.synchronous.restart.published_status import update_status
from gosgd.extras.run.synchronous.restart.recovery_server import RecoveryServer
from gosgd.extras.run.synchronous.restart.state_machine import Applicant, Ending, Load, RecoveryAction, Role
from gosgd.extras.run.synchronous.step.models import DDPModel
from gosgd.extras.run.synchronous.step.reports import StepReport
from gosgd.gossip.communication.membership.member import StopReason

_POLL_S = 0.02
_POLL_IN_STEPS_S = 0.2
"""Longer polling interval between steps and during a healthy all-reduce, where polling delays the training."""
_SLOW_LINK_FRACTION = 1 / 3


class ScriptMember:
    """Handles membership and recovery for one process, whether it is an active rank or still catching up.

    `reduced` lists the models whose gradients the current backward pass has all-reduced.
    """

    def __init__(self, context: RankContext, process: ScriptProcess, handlers: SignalHandlers) -> None:
        self._machine = machine = context.machine
        self._ranks = ranks = context.ranks
        self._group = group = context.group
        self._models = models = context.models
        self._replay = context.replay
        self._journal = context.replay.journal
        self._store = context.store
        self._run = context.run
        self._logs = context.logs
        self._division = context.division
        self._clock = context.clock
        self._collectives = process.collectives
        self._handlers = handlers

        self._server = server = RecoveryServer(context)
        self.catch_up = CatchUp(ranks, machine, context.store.read_snapshot)
        self.checkpoints = Checkpointer(context, server)
        self.joining = Joining(context, process, self.checkpoints, self.catch_up, server)
        self.weights = EvaluationWeights(context, self.checkpoints, self.catch_up, server)
        self.faults = FaultHandler(context, self.checkpoints, server, handlers)
        self.ledger = WorkLedger(ranks, group)
        self.replicas = ReplicaWatch(ranks, lambda: [(one.module, one.synchronized) for one in models])
        self.reduced: list[DDPModel] = []
        self._progress = ReplayProgress(context.run.log)
        self._missing: set[int] = set()
        self._next_poll = self._next_poll_between_steps = self._next_poll_in_all_reduce = 0.0

        group.attach(self.faults, self._report)
        ranks.waiting, ranks.before_missing_part = context.clock.paused, self.faults.stop_if_requested
        context.run.deviations.present_step = lambda: machine.updates

    # ---- the start of a step

    def begin_step(self) -> None:
        """Begin a step. A replay may end here, and an active rank may admit a process, checkpoint or shut down."""
        machine, own = self._machine, self._ranks.own
        has_journaled_step = machine.trains and self._group.has_all_initial_ranks
        previous_start = machine.step_start.for_status() if has_journaled_step else None
        if machine.role is Role.STARTING:
            self.joining.begin_training()
            self._handlers.install(self.faults.handle_signal)
        machine.on_step_start()
        self.reduced = []
        self._replay.begin_step()
        self._logs.begin_step(own.position.step)
        self._collectives.begin_step(forgets_before=previous_start)
        if machine.is_behind and not self.joining.is_poll_due():
            return
        for model in self._models:
            model.rebuild_buckets()
        self.joining.check_membership()
        if not machine.trains:
            self.joining.load_state_for_step()
        if machine.trains:
            self._begin_training_step()
        if machine.is_member:
            machine.on_step_joined()
            update_status(self._ranks, machine)
        self._ranks.announce()

    def _begin_training_step(self) -> None:
        """Do the work that needs a consistent state: admit a process, write metrics and checkpoints, or shut down."""
        machine, group = self._machine, self._group
        self._logs.ended_at = None  # the script continues to train
        agreed = machine.on_member_step()
        if agreed.applicant is not None and agreed.applicant.rank not in group.members:
            self._clock.is_timed = False
            self._server.admit(agreed.applicant)
        if time.monotonic() >= self._next_poll_between_steps or self._server.applicant:
            self._next_poll_between_steps = time.monotonic() + _POLL_IN_STEPS_S
            self._poll(is_blocked=False)
            self.joining.check_membership()
            self._advise_on_slow_link()
            self._progress.clear()
        self._run.count_step(machine.updates, self._division.plan.account)
        self.replicas.begin_step(machine.updates)

        action = machine.action_at_step_start(agreed)
        if action is RecoveryAction.SAVE_AND_STOP:
            self.faults.stop(saves=self.checkpoints.is_writer(agreed.stopping))
        if (
            action is RecoveryAction.SAVE_IF_DUE
            and self._store.begin_period()
            and self.checkpoints.is_writer(group.members)
        ):
            self._clock.is_timed = False
            self.checkpoints.save(in_background=True)
        if agreed.stopping:  # an in-place all-reduce that starts without the departing rank could corrupt the gradient
            group.expect_departure()

    def _advise_on_slow_link(self) -> None:
        if (fraction := self._division.plan.account.link_fraction) > _SLOW_LINK_FRACTION:
            advice = "on a slow link, --exchange method=async_diloco needs far fewer bytes"
            self._run.log(f"the all-reduce takes {fraction:.0%} of a step; {advice}", key="link")

    # ---- the rest of a step

    def _report(self) -> bytes:
        """Flush the journal, and return the `StepReport` that this rank sends to its peers after an all-reduce."""
        self._journal.write()
        self._ranks.drain()
        rank, generation = self._server.applicant or (-1, 0)
        seconds, whole_s = self._clock.seconds()
        report = self._division.report()._replace(
            seconds=seconds,
            whole_s=whole_s,
            data_s=self._clock.data.seconds,
            ledger=self.ledger.checksum([model.number for model in self.reduced]),
            position=self._ranks.own.position.step,
            applicant=rank,
            generation=generation,
            stops=self._machine.is_stop_requested and not self._handlers.script_has_time,
        )
        return report.encode()

    def end_backward(self) -> None:
        """Advance the position past a backward pass, and start replaying if the all-reduce excluded this rank."""
        self._machine.on_backward_end()
        self._store_position()
        self.joining.check_membership()

    def read_reports(self) -> None:
        """Process all ranks' step reports, and correct the gradient if a rank failed during load balancing."""
        reports = {rank: StepReport.decode(data) for rank, data in self._group.reports.items()}
        self._clock.restart()
        self._division.add_reports(reports)
        farthest = LoopPosition.from_number(int(max([one.position for one in reports.values()])))
        applicants = [
            Applicant(int(one.applicant), int(one.generation)) for one in reports.values() if one.applicant >= 0
        ]
        stopping = [rank for rank, one in reports.items() if one.stops]
        self._machine.on_commit(farthest, applicants[0] if applicants else None, stopping)
        self._store_position()

        missing = set(range(self._ranks.size)) - reports.keys()
        for rank in sorted(missing - self._missing):
            line = f"from step {self._machine.updates} on the job lacks the samples of rank {rank}"
            self._run.log(line)
            deviations.record(line)
        self._missing = missing
        if len(missing) == self._ranks.size:
            raise LostRankError(
                "all of the original ranks have failed, and the workers that joined later have no data of their own"
            )
        parameters = [one for model in self.reduced for one in model.synchronized]
        self.ledger.settle([model.number for model in self.reduced], parameters, reports.values())

    def count_update(self) -> None:
        """Count the first optimizer step after a backward pass, also if a `GradScaler` has skipped it."""
        machine = self._machine
        if not machine.expects_update:
            return
        end = NEVER if machine.is_member or self._journal.replays else self.catch_up.end
        load = machine.on_update(None if end == NEVER else LoopPosition.from_number(end.step))
        self._store_position()
        if not machine.trains:
            self._replay.note_stale_weights()
        if load is Load.FINAL_STATE:
            self._replay.load(self.catch_up.final_state().state, with_schedules=False)
        elif load is not None:
            self.checkpoints.restore(load)
            if machine.has_skipped_unsaved_update:
                deviations.warn(
                    f"optimizer update {machine.updates} is skipped, because the job was stopped between two updates"
                    " of one step; results may differ from an uninterrupted run"
                )

    def _store_position(self) -> None:
        """Copy the position to this rank's status. During a replay, this may turn off `FileProtection`."""
        self._ranks.own.position = self._machine.position.for_status()
        if self._machine.role is not Role.TRAINING:
            self._ranks.on_announcement()

    # ---- waits

    def while_waiting(self) -> None:
        """Serve other processes' requests. After a shutdown signal, stop waiting for a rank that will not arrive."""
        ranks, group, now = self._ranks, self._group, time.monotonic()
        if now < self._next_poll:
            return
        self._next_poll = now + _POLL_S
        self._collectives.serve()
        self._journal.write()
        if not self._machine.is_member or self._server.is_admitting:
            return
        # Poll during a healthy all-reduce too, because a newly admitted process may first need weights to evaluate.
        is_blocked = not group.is_waiting or group.awaits_restart
        if is_blocked:
            ranks.announce()
        elif now < self._next_poll_in_all_reduce:
            return
        else:
            self._next_poll_in_all_reduce = now + _POLL_IN_STEPS_S
        others = {rank: status for rank, status in ranks.others().items() if status is not None}
        if returning := [rank for rank, status in others.items() if ranks.is_returning(rank, status)]:
            self._journal.publish()
            self._log_remote_replays(returning, others)
        self._poll(is_blocked)
        if self._machine.is_stop_requested and not group.is_waiting:
            self.faults.stop_if_rank_is_missing()

    def _log_remote_replays(self, returning: list[int], others: dict[int, Status]) -> None:
        """Log the progress of replays on other hosts, whose output is not shown here. One rank per host does this."""
        own = self._ranks.own
        if any(rank < self._ranks.rank and status.host == own.host for rank, status in others.items()):
            return
        for rank in returning:
            if others[rank].host != own.host and others[rank].position.step:
                self._progress.update(rank, others[rank].position.step, lambda: own.position.step)

    def _poll(self, is_blocked: bool) -> None:
        self._next_poll = time.monotonic() + _POLL_S
        self._server.poll(is_blocked)

    # ---- the end of the script

    def complete(self) -> None:
        """Write the final checkpoint and the summary. Raise `LostRankError` if the script ended during its replay."""
        ending = self._machine.on_script_end(self._handlers.were_called)
        self._collectives.publish_last_results()  # a rank that restarts from now on must not repeat these collectives
        self._store.wait_for_checkpoint()
        is_too_early = ending is Ending.IN_REPLAY and self.catch_up.members_are_past(self._ranks.own.position)
        if is_too_early or ending is Ending.BEFORE_CHECKPOINT:
            raise LostRankError(
                f"the script has ended after {self._machine.updates} steps on rank {self._ranks.rank}, while"
                " fast-forwarding after a restart; this rank has not caught up, so it does not have the final model"
            )
        if ending is Ending.COMPLETE:
            self._complete_training()
        elif ending is Ending.STOPPED_BY_SCRIPT:
            line = "the script has handled the stop signal and has ended by itself, so gosgd writes no checkpoint"
            self._run.log(line, key="own-handler")
            self.checkpoints.note_own_stop()
            self._run.complete([], interrupted=True)
        elif ending is Ending.PLAIN:
            self._run.leave(StopReason.ALL_STEPS_DONE)

    def _complete_training(self) -> None:
        self._logs.note_end(self._ranks.own.position.step)
        self._division.end_step()
        account = self._division.plan.account
        with self._replay.recorder.safeguard:
            self._server.keep_weights(is_needed=True)
        self._run.count_step(self._machine.updates, account)
        self.checkpoints.save_final()
        self._server.publish_end()
        self._run.complete(account.lines() if self._ranks.rank == min(self._group.members) else [])
