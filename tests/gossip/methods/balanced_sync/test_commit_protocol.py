"""The commit protocol and the quorums of `balanced_sync` under every interleaving; see group_explorer.py."""

import gc

import pytest
from group_explorer import GroupExplorer, Process, Scenario

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.balanced_sync import quorum
from gosgd.gossip.methods.balanced_sync.commits import CatchUpAction

RESTARTED, THIRD = WorkerId(0, 1), WorkerId(2, 0)
WHILE_ONE_JOINS = Scenario(2, ("crash", "error"), THIRD, steps=0, joins_at_once=True)
SCENARIOS = {
    "two, late notes": Scenario(2, ("crash", "error"), late=(0,)),
    "two, two errors in two steps": Scenario(2, ("error", "error"), steps=2),
    "two, a wait that ends too early": Scenario(2, ("timeout", "error")),
    "two, a restart": Scenario(2, ("crash", "error"), RESTARTED),
    "two, a restart and late notes": Scenario(2, ("crash",), RESTARTED, late=(0, 1)),
    "two and a joiner": Scenario(2, ("crash",), THIRD),
    "two and a joiner, a crash and an error": WHILE_ONE_JOINS,
    "two, published commits": Scenario(2, ("error", "error"), steps=2, publishes=True),
    "three, published commits": Scenario(3, ("crash", "error"), publishes=True),
    "three, from the start": Scenario(3, ("crash",), from_start=True),
    "three, two crashes": Scenario(3, ("crash", "crash")),
    "three, a crash and an error": Scenario(3, ("crash", "error")),
}
LASTING = [
    (Scenario(2, ("freeze",), late=(0,)), {((0,), (), (1,)), ((1,), (), (0,))}),
    (Scenario(2, ("partition",), late=(0,)), {((), (1,), (0,))}),
    (Scenario(3, ("freeze",)), {((0,), (), (1, 2)), ((1,), (), (0, 2)), ((2,), (), (0, 1))}),
    (Scenario(3, ("partition",)), {((), (1,), (0, 2)), ((), (2,), (0, 1)), ((), (1, 2), (1, 2))}),
]


@pytest.fixture(autouse=True)
def without_garbage_collection():
    """Disable garbage collection, which would repeatedly visit the millions of tuples that a search keeps alive."""
    gc.disable()
    yield
    gc.enable()


def explore(scenario, process=Process):
    report = GroupExplorer(scenario, process).run()
    print(f"{report.states} states")
    return report


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.in_ci("two, *", "two and a joiner", "three, from*", "three, two*", "three, a crash*")
def test_every_surviving_worker_applies_each_step_exactly_once(name):
    assert len(explore(SCENARIOS[name]).actions) > 1


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "lasting"), LASTING)
def test_majority_trains_during_fault_and_all_workers_after_recovery(scenario, lasting):
    report = explore(scenario)
    assert report.lasting == lasting and report.actions == {*CatchUpAction}


class WithoutSecondAllReduce(Process):
    def mark_pending(self, view, parts):
        super().mark_pending(view, parts)
        self.position -= 1
        self._step(self.sum)
        self._compute(self.position + 2)


def test_confirmation_all_reduce_lets_survivors_recover_without_copying_model_state():
    scenario = Scenario(3, ("crash",))
    assert explore(scenario).actions == {CatchUpAction.CONTINUE, CatchUpAction.COMMIT}
    assert CatchUpAction.RECEIVE in explore(scenario, WithoutSecondAllReduce).actions


class CommitsAfterFailure(Process):
    def give_up(self, view):
        if self.trains and self.sum:
            self.weights += (self.sum,)
        super().give_up(view)


class ForgetsItsPasses(Process):
    def _compute(self, position):
        self.gradient = ()
        super()._compute(position)


@pytest.mark.parametrize(
    ("process", "message"),
    [(CommitsAfterFailure, "different states|not in the weights once"), (ForgetsItsPasses, "not in a sum once")],
)
def test_model_checker_detects_faulty_step_logic(process, message):
    with pytest.raises(AssertionError, match=message):
        explore(Scenario(2, ("error",)), process)


class FollowsAnyCommit(Process):
    def follow(self, view, standing, outcome):
        if self.sum:
            self._step(outcome)


def test_model_checker_detects_committing_step_with_results_of_different_all_reduce():
    with pytest.raises(AssertionError, match="reports of another one"):
        explore(Scenario(2, ("error",), steps=2, publishes=True), FollowsAnyCommit)


class TakesNoReports(Process):
    def take_outcome(self, outcome):
        pass


@pytest.mark.slow
@pytest.mark.nightly
def test_model_checker_detects_joining_worker_that_skips_step_metadata():
    with pytest.raises(AssertionError, match="reports of another one"):
        explore(WHILE_ONE_JOINS, TakesNoReports)


@pytest.mark.parametrize(("rule", "message"), [(True, "two groups train"), (False, "deadlock")])
def test_model_checker_detects_broken_majority_check_during_network_partition(monkeypatch, rule, message):
    monkeypatch.setattr(quorum, "has_majority", lambda *arguments: rule)
    with pytest.raises(AssertionError, match=message):
        explore(Scenario(2, ("partition",)))


def test_suspended_worker_followed_by_network_partition_can_cause_split_brain():
    """This is a documented limit: the suspended worker cannot know that the others have excluded it."""
    with pytest.raises(AssertionError, match="two groups train"):
        explore(Scenario(2, ("freeze", "partition")))
