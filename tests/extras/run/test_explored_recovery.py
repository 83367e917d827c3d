"""A script ends with DDP's result after a kill, a shutdown or both at any event. See exploration/explorer.py."""

import pytest
from exploration.explorer import Fault, Scenario, Schedule, explore, run
from exploration.host import simulated_host
from exploration.scripts import Script

from gosgd.extras.run.synchronous.restart.positions import SavePoint
from gosgd.extras.run.synchronous.restart.state_machine import Load, StateMachine

LOGS, SWAPS = Script(logs=True), Script(swaps=True)


@pytest.fixture(autouse=True)
def host():
    with simulated_host():
        yield


def first_event(scenario, rank, name, faults=None):
    return run(scenario, faults or {}).events.index((rank, name))


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("fault", [Fault.KILL, Fault.STOP, Fault.KILL_AND_STOP])
@pytest.mark.in_ci("Fault.KILL-2", "Fault.STOP-2")
def test_a_fault_at_any_event_leaves_no_trace(fault, ranks):
    disks = explore(Scenario(LOGS if ranks == 2 else Script(steps=2), ranks), fault)
    recovery = "with the state of the others" if fault is Fault.KILL else "continues from checkpoint"
    assert sum(recovery in " ".join(disk.lines) for disk in disks) > len(disks) / 2


@pytest.mark.slow
def test_the_death_of_all_at_any_event_leaves_no_trace():
    assert len(explore(Scenario(saves_every_step=True), Fault.KILL_ALL)) > 50


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Fault.KILL, Fault.KILL_AND_STOP])
@pytest.mark.in_ci("Fault.KILL")
def test_weights_that_are_swapped_in_for_an_evaluation_are_not_taken_for_trained_ones(fault):
    assert len(explore(Scenario(SWAPS), fault)) > 50


@pytest.mark.slow
def test_all_ranks_start_again_after_a_death_between_two_all_reduces_of_one_update():
    disks = explore(Scenario(Script(steps=2, batches=2)), Fault.KILL)
    assert any("continues from checkpoint" in line for disk in disks for line in disk.lines)


def resume_finished_job():
    disk = run(Scenario(), {})
    assert disk.checkpoint.at.point is SavePoint.AFTER_UPDATE
    return run(Scenario(), {}, disk).writes


def test_a_resume_of_a_finished_job_writes_no_file_again():
    assert resume_finished_job() == ["best", "last"]


@pytest.mark.slow
def test_a_member_that_has_taken_a_kept_result_is_still_waited_for():
    assert len(explore(Scenario(LOGS, schedule=Schedule(slow=0)), Fault.KILL)) > 50


def test_a_rank_that_has_ended_leaves_its_last_results_to_one_whose_operation_fails():
    scenario = Scenario(LOGS, ranks=3, schedule=Schedule(slow=1))
    assert not run(scenario, {first_event(scenario, 0, "the end"): Fault.KILL}).deviations


def test_a_replay_may_end_while_another_rank_writes_its_summary():
    scenario = Scenario(Script(steps=2), schedule=Schedule(slow=0), summary_s=10)
    assert not run(scenario, {first_event(scenario, 0, "an evaluation"): Fault.KILL}).deviations


def restart_late(event, **options):
    """Kill rank 1 at its last `event` in a ten-step job, so that its replay can far exceed the script's timeout."""
    scenario = Scenario(Script(steps=10, logs=True), timeout_s=200, round_s=5, may_deviate=True, **options)
    events = run(scenario, {}).events
    return run(scenario, {max(at for at, one in enumerate(events) if one == (1, event)): Fault.KILL})


@pytest.mark.parametrize("event", ["a forward pass", "an optimizer step"], ids=["in DDP", "in an operation"])
def test_the_others_wait_for_as_long_as_a_replay_advances(event):
    disk = restart_late(event, replayed_step_s=60)
    assert not disk.deviations
    assert "rank 1 has replayed 58% of its steps; expected time left: 240 s" in disk.lines


@pytest.mark.parametrize("options", [{"replayed_step_s": 150}, {"replayed_step_s": 60, "wait_for_restart_s": 200}])
def test_the_others_go_on_if_a_replay_stalls_or_exceeds_the_limit_of_the_user(options):
    assert "from step 9 on the job lacks the samples of rank 1" in restart_late("a forward pass", **options).deviations


def test_a_stop_during_the_restart_of_a_rank_that_is_no_member_loses_no_sample():
    """The rank dies while the ranks agree on the checkpoint, so it is not in the group of the first all-reduce."""
    scenario = Scenario(LOGS)
    faults = {first_event(scenario, 1, "an all-reduce"): Fault.KILL}
    faults[first_event(scenario, 1, "a forward pass", faults)] = Fault.STOP
    assert not run(scenario, faults).deviations


@pytest.mark.slow
def test_a_stop_between_two_updates_of_a_step_is_exact_or_a_deviation():
    disks = explore(Scenario(Script(steps=2, updates=2), may_deviate=True), Fault.KILL_AND_STOP)
    assert 0 < sum(bool(disk.deviations) for disk in disks) < len(disks) / 2


@pytest.mark.slow
def test_a_kill_at_any_event_of_a_resume_leaves_no_trace():
    scenario = Scenario(Script(steps=2), schedule=Schedule(slow=1, restart_rounds=2))
    stop = {first_event(scenario, 0, "a forward pass"): Fault.STOP}
    assert len(explore(scenario, Fault.KILL, faults=stop)) > 40


def test_a_rank_that_dies_in_a_resume_from_swapped_weights_saves_the_trained_ones():
    scenario = Scenario(SWAPS)
    stopped_at = first_event(scenario, 0, "an evaluation")
    faults = {stopped_at: Fault.KILL_AND_STOP}
    faults[run(scenario, faults).events.index((0, "a forward pass"), stopped_at)] = Fault.KILL
    assert run(scenario, faults).files == run(scenario, {}).files


@pytest.mark.nightly
@pytest.mark.parametrize("script", [LOGS, SWAPS], ids=["logs", "swaps"])
@pytest.mark.parametrize(("ranks", "slow"), [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)])
def test_a_fault_at_any_event_leaves_no_trace_with_a_slow_rank(script, ranks, slow):
    for fault in Fault:
        assert len(explore(Scenario(script, ranks, Schedule(slow, restart_rounds=2)), fault)) > 40


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("first", "second"), [(Fault.KILL, Fault.KILL), (Fault.KILL, Fault.STOP), (Fault.KILL_AND_STOP, Fault.KILL)]
)
def test_two_faults_at_any_two_events_leave_no_trace(first, second):
    assert len(explore(Scenario(Script(steps=2, logs=True, swaps=True)), first, second)) > 1000


# ---- the explorer detects bugs that are deliberately injected into the state machine


@pytest.mark.slow
def test_a_checkpoint_that_is_not_loaded_in_its_collective_operation_is_found(monkeypatch):
    monkeypatch.setattr(StateMachine, "on_collective", lambda machine, name: None)
    with pytest.raises(AssertionError, match="wrong result: the average"):
        explore(Scenario(LOGS), Fault.KILL_AND_STOP)


@pytest.mark.slow
def test_a_resume_from_swapped_weights_is_found(monkeypatch):
    on_model_use = StateMachine.on_model_use

    def without_trained_weights(machine, **facts):
        return [load for load in on_model_use(machine, **facts) if load is not Load.WEIGHTS_BEFORE_EVALUATION]

    monkeypatch.setattr(StateMachine, "on_model_use", without_trained_weights)
    with pytest.raises(AssertionError, match="wrong result: the weights"):
        explore(Scenario(SWAPS), Fault.KILL_AND_STOP)


def test_a_resume_that_overwrites_the_files_of_a_finished_job_is_found(monkeypatch):
    on_resume = StateMachine.on_resume
    monkeypatch.setattr(
        StateMachine, "on_resume", lambda machine, resume: on_resume(machine, resume._replace(had_ended=False))
    )
    assert resume_finished_job() == ["best", "last", "last"]
