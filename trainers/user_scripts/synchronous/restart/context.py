"""The objects of one process that all parts of the recovery work with."""

from __future__ import annotations

from typing import NamedTuple

from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.recovery.log_files import LogFiles
from gosgd.trainers.user_scripts.synchronous.balancing.division import Division
from gosgd.trainers.user_scripts.synchronous.balancing.step_clock import StepClock
from gosgd.trainers.user_scripts.synchronous.restart.checkpoint_store import ScriptCheckpointStore
from gosgd.trainers.user_scripts.synchronous.restart.replay import StepReplay
from gosgd.trainers.user_scripts.synchronous.restart.state_machine import StateMachine
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords
from gosgd.trainers.user_scripts.synchronous.step.models import Models
from gosgd.trainers.user_scripts.synchronous.step.step_group import StepGroup


class RankContext(NamedTuple):
    """The state machine, and the objects through which its decisions reach other ranks, the script and files."""

    machine: StateMachine
    ranks: Ranks
    group: StepGroup
    models: Models
    replay: StepReplay
    store: ScriptCheckpointStore
    run: RunRecords
    logs: LogFiles
    division: Division
    clock: StepClock
