"""Connects a script from scripts.py to a `ScriptMember`, as strategy.py and passes.py do for real torch scripts."""

import dataclasses
import sys
from pathlib import Path
from types import SimpleNamespace

import torch

from exploration.host import SimulatedRanks
from exploration.scripts import Model, mix
from gosgd.extras.run.collectives.call import Needs
from gosgd.extras.run.collectives.operations import CollectiveWork, Situation
from gosgd.extras.run.collectives.script_collectives import ScriptCollectives
from gosgd.extras.run.files.job_marks import Stopped
from gosgd.extras.run.journal.frames import Entry
from gosgd.extras.run.journal.journal import tick_of_all_reduce, tick_of_step
from gosgd.extras.run.journal.operations import CollectiveRecorder
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.store import Archive
from gosgd.extras.run.ranks.status import END, START, Position
from gosgd.extras.run.synchronous.balancing.division import Division
from gosgd.extras.run.synchronous.balancing.step_clock import StepClock
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.member import ScriptMember
from gosgd.extras.run.synchronous.restart.state_machine import Role, StateMachine
from gosgd.extras.run.synchronous.step.step_group import StepGroup, sum_of


def nothing(*arguments, **options):
    pass


class NumberModels(list):
    """Implements the interfaces of `Models` and `ScriptState` for the three integers of a `Model`."""

    are_warm = False
    difference = prepare_state = nothing

    def __init__(self, model):
        self._model, self.state = model, self

    def weight_bytes(self):
        return 0

    def read(self, is_whole):
        state = {"weights": [self._model.weights, self._model.average]}
        return state | {"optimizers": self._model.learning_rate} if is_whole else state

    def write(self, state, with_schedules):
        self._model.weights, self._model.average = state["weights"]
        if with_schedules:
            self._model.learning_rate = state["optimizers"]


class NumberReplay:
    """Replaces `StepReplay`. It uses the real journal, but has no modules or DataLoaders."""

    batches = SimpleNamespace(lead=4)
    follow_saved_buffers = nothing

    def __init__(self, ranks, machine, models):
        self._models = models
        self.recorder = JournalRecorder(ranks, machine, nothing)
        self.journal, self.unwatched = self.recorder.journal, self.recorder.unwatched
        self.operations = CollectiveRecorder(self.recorder)

    def begin_step(self):
        self.journal.cut(tick_of_step(self.journal.position))

    def note_stale_weights(self):
        self.recorder.has_stale_weights = True

    def load(self, state, with_schedules, **options):
        self._models.write(state, with_schedules)
        self.recorder.has_stale_weights = False

    def end(self):
        self.journal.end_replay()
        self.journal.forget()
        return ""


class MemoryStore:
    """A `CheckpointStore` on the simulated disk."""

    path, has_own_checkpoint = "checkpoint", False
    check_ranks = wait_for_checkpoint = nothing

    def __init__(self, job):
        self._job, self._disk = job, job.disk
        self.archive = Archive(job.board, Path())

    def begin_period(self):
        return self._job.scenario.saves_every_step

    def shares_directory(self, host):
        return True

    def claims_checkpoint(self, position):
        return self._job.board.put(f"saves-{position.number}")

    def save(self, read, evaluated, in_background):
        self._disk.checkpoint = read()
        self._disk.evaluated = {one.position: one for one in evaluated}
        return True

    def read(self, **options):
        return self._disk.checkpoint

    def read_snapshot(self):
        return self._disk.checkpoint and self._disk.checkpoint.snapshot

    def read_evaluated(self, position):
        return self._disk.evaluated.get(position)

    def forget_evaluated(self):
        self._disk.evaluated = {}


class MemoryRecords:
    """Replaces `RunRecords`, and reports to the simulated launcher."""

    can_start_all_again = True
    earlier_deaths = dict
    begin = count_step = complete = nothing

    def __init__(self, job):
        self._job, self.deviations = job, SimpleNamespace()

    def log(self, line, level=0, key=""):
        if not key or self._job.board.put(f"logged-{key}"):
            self._job.disk.lines.append(line)

    @property
    def has_stopped(self):
        return self._job.board.has("stopped")

    def stop(self, has_saved):
        self._job.board.put("stopped")
        raise Stopped(0)

    def start_all_again(self, has_saved):
        self._job.restarts_all = True
        raise Stopped(1)

    def end_if_all_start_again(self):
        if self._job.restarts_all:
            raise Stopped(1)


class MemoryLogs:
    """Replaces `LogFiles`, and only remembers the position at which the script ended."""

    ended_at = stopped_with = None
    note_own_stop = prepare_training = begin_training = begin_step = nothing

    def note_end(self, position):
        self.ended_at = position


class Worker:
    """One simulated worker process under `gosgd run`."""

    def __init__(self, process):
        self._process, self._job = process, process.job
        job, self.model = process.job, Model()
        self._ranks = ranks = SimulatedRanks(job, process.rank)
        ranks.set_wait_for_restart(job.scenario.wait_for_restart_s)
        self._machine = machine = StateMachine(starts_late=ranks.own.earlier > START)
        self._models = models = NumberModels(self.model)
        self._replay = replay = NumberReplay(ranks, machine, models)
        self._journal, self._group = replay.journal, StepGroup(ranks)
        self._collectives = ScriptCollectives(ranks)
        self._world = self._collectives.new_group("0", range(job.size), job.scenario.timeout_s, uses_gpus=False)
        files = MemoryStore(job), MemoryRecords(job), job.disk.logs.setdefault(process.rank, MemoryLogs())
        context = RankContext(
            machine, ranks, self._group, models, replay, *files, Division(ranks, "equal", nothing), StepClock()
        )
        handlers = SimpleNamespace(were_called=False, script_has_time=False, call_script=nothing)
        handlers.install = lambda handler: setattr(process, "handler", handler)
        self._member = ScriptMember(
            context, SimpleNamespace(collectives=self._collectives, own_checkpoint=None), handlers
        )
        ranks.while_waiting = self._member.while_waiting

    def run(self):
        """Return the script's result, or None after a graceful shutdown."""
        self._member.joining.prepare_training()
        try:
            result = self._job.scenario.script.run(self)
            self._process.event("the end")
            self._ranks.own.all_begun = self._ranks.waits.begun
            self._member.complete()
            self._ranks.move_to(Position(END))
            self._process.event("the summary")
            written_at = self._job.now + self._job.scenario.summary_s
            while self._job.now < written_at:
                self._process.sleep()
        except Stopped as end:
            if end.code:
                raise
            result = None
            if self._machine.trains:
                self._job.stopped_after.append(self._machine.updates)
        self._group.close()
        self._collectives.close()
        self._ranks.close()
        return result

    def begin_step(self):
        self._process.event("the loader")
        if self._machine.role is Role.REPLAYING:
            ready_at = self._job.now + self._job.scenario.replayed_step_s
            self._ranks.wait(lambda: self._job.now >= ready_at)
        self._member.joining.check_membership()
        self._member.begin_step()
        self._machine.on_passes_planned(needs_real_passes=not self._models.are_warm)

    def forward(self, *inputs):
        self._process.event("a forward pass" if self._machine.is_in_step else "an evaluation")
        key, self._computed = self._journal.key(f"output {self._machine.is_in_step}"), mix(self._ranks.rank, *inputs)
        entry = self._journal.find(key) or Entry(self._computed)
        self._journal.add(key, entry)
        return entry.about

    def backward(self, loss):
        machine, member, journal = self._machine, self._member, self._journal
        gradient = torch.tensor([self._computed])
        if not machine.skips_work:
            with member.faults.backward_pass():
                if machine.role is Role.REJOINING:
                    member.joining.rejoin_pending_all_reduce()
                self._group.begin_gradients(sum_of(gradient), True, nothing)
                journal.cut(tick_of_all_reduce(journal.position))
                self._group.finish()
            machine.on_all_reduce()
            self._models.are_warm = True
        elif journal.replays:
            journal.cut(tick_of_all_reduce(journal.position))
        member.end_backward()
        if machine.trains:
            member.read_reports()
        return gradient.item()

    def optimizer_step(self, gradient):
        self._process.event("an optimizer step")
        if self._machine.trains:
            self.model.weights = mix(self.model.weights, gradient, self.model.learning_rate)
        self._member.count_update()

    def all_reduce(self, value):
        tensor, machine = torch.tensor([value]), self._machine
        call = dataclasses.replace(sum_of(tensor), needs=Needs.ANY, is_common=True)
        call.options.asyncOp = False
        if not self._replay.operations.answer(self._world, call, sys._getframe(), is_watched=True):
            self._member.joining.check_membership()
            CollectiveWork(
                self._world, call, Situation(machine.is_in_step, machine.is_member, waits_for_restart=True)
            ).wait()
        return tensor.item()

    def use_model(self, reads):
        self._member.weights.before_use()
        if reads:
            self._member.weights.before_use(reads=True)

    def save(self, name):
        """Write a file on rank 0. As with `FileProtection`, a replay never overwrites an existing file."""
        self._process.event("a save")
        self.use_model(reads=self._ranks.rank == 0)
        files = self._job.disk.files
        is_protected = self._ranks.replays or self._machine.replays_earlier_job or self._journal.replays
        if self._ranks.rank or (is_protected and name in files):
            return
        if is_protected:
            self._member.weights.before_new_file()
        files[name] = self.model.weights, self.model.average
        self._job.disk.writes.append(name)
