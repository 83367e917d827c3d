"""The per-process objects that all recovery components share."""

from typing import NamedTuple

from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.recovery.log_files import LogFiles
from gosgd.extras.run.synchronous.balancing.division import Division
from gosgd.extras.run.synchronous.balancing.step_clock import StepClock
from gosgd.extras.run.synchronous.restart.checkpoint_store import ScriptCheckpointStore
from gosgd.extras.run.synchronous.restart.replay import StepReplay
from gosgd.extras.run.synchronous.restart.state_machine import StateMachine
from gosgd.extras.run.synchronous.run_records import RunRecords
from gosgd.extras.run.synchronous.step.models import Models
from gosgd.extras.run.synchronous.step.step_group import StepGroup


class RankContext(NamedTuple):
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
