"""A deadlock stops the job, saves the model and reports the likely cause."""

import pytest
from safetensors.torch import load_file
from troubled_jobs import line, troubled

from gosgd.extras.run.ranks.status import Position
from gosgd.launch.diagnosis.deadlocks import is_deadlock
from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.waits import WaitTracker

BOTH = (0, 1)
STEP, LATER = Position(1, 0, 5), Position(1, 0, 7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("troubles", "place", "cause"),
    [
        (
            "lone_reduce=5",
            f"rank 1 waits in all_reduce at {line('lone_reduce')}",
            "all_reduce is called on rank 1 only",
        ),
        (
            "fewer_batches",
            f"rank 1 waits in barrier at {line('last_barrier')}",
            "the epoch has had fewer steps on rank 1",
        ),
        ("both_receive=5", f"ranks 0-1 wait in recv at {line('both_receive')}", "let one send first"),
        ("early_end=5", f"line {line('backward').split(':')[1]}", "the script has ended on rank 1 after 5 steps"),
        ("last_reduce", f"line {line('last_reduce').split(':')[1]}", "without rank 1, whose script has ended"),
    ],
)
def test_deadlock_stops_job_and_saves_model(tmp_path, troubles, place, cause):
    with troubled(tmp_path, troubles, GOSGD_HANG_S="15") as job:
        job.ends(1)
        for text in (place, cause, "the model is saved in"):
            job.says(text)
        assert "gosgd/" not in job.output and "--steps equal" not in job.output
    assert load_file(job.run / "checkpoints/consensus.safetensors")["vector"].any()


@pytest.mark.slow
@pytest.mark.nightly
def test_unmatched_all_reduce_is_diagnosed_during_load_balancing(tmp_path):
    with troubled(tmp_path, "lone_reduce=5", "--exchange=split=[3,1]", GOSGD_HANG_S="60") as job:
        job.says("are divided into 3 on rank 0, 1 on rank 1")
        job.says(" waits ")
        assert "may hang" not in job.output
        job.ends(1)
        job.says("all_reduce is called on rank 1 only")


@pytest.mark.slow
def test_fsdp_deadlock_is_detected_with_flight_recorder(tmp_path):
    with troubled(tmp_path, "fsdp fsdp_save=3") as job:
        job.ends(1)
        # torch 2.16 reports the specific all-gather variant.
        job.says(f"rank 0 waits in all_gather* at {line('fsdp_save')}")
        job.says(f"rank 1 waits in barrier at {line('after_fsdp_save')}")
        job.says("deadlock; no model has been saved")


@pytest.mark.slow
def test_fsdp_connection_failure_is_attributed_to_exited_rank(tmp_path):
    with troubled(tmp_path, "fsdp early_end=3") as job:
        job.ends(1)
        job.says("worker 1, whose script has ended")


def states(*waits_and_operations, **facts):
    """Return a `RankState` for each pair of a rank's collective history and its current operation (None if working)."""
    return [
        RankState(
            rank=rank,
            ranks=len(waits_and_operations),
            activity=Activity.WAITS if operation else Activity.WORKS,
            wait=operation and operation.wait,
            begun=waits.begun,
            **facts,
        )
        for rank, (waits, operation) in enumerate(waits_and_operations)
    ]


def test_slow_broadcast_receiver_is_not_a_deadlock():
    slow, fast = WaitTracker(), WaitTracker()
    receiving = slow.begin("broadcast", BOTH, "0", STEP)
    fast.begin("broadcast", BOTH, "0", STEP)
    assert not is_deadlock(states((slow, receiving), (fast, fast.begin_sum(BOTH, 2))))


def test_slow_rank_in_collective_that_peer_already_completed_is_not_a_deadlock():
    for earlier_operations, position in ((0, LATER), (3, STEP)):
        slow, fast = WaitTracker(), WaitTracker()
        for _ in range(earlier_operations):
            slow.begin("barrier", BOTH, "0", Position())
        receiving = slow.begin("broadcast", BOTH, "0", position)
        fast.begin("broadcast", BOTH, "0", STEP)
        assert not is_deadlock(states((slow, receiving), (fast, fast.begin_sum(BOTH, 2))))


def test_send_to_any_source_receiver_is_not_a_deadlock():
    sender, receiver = WaitTracker(), WaitTracker()
    sending = sender.begin_p2p("send", 0, 1, STEP)
    summing = receiver.begin_sum(BOTH, 2)
    assert is_deadlock(states((sender, sending), (receiver, summing)))
    receiver.begin_p2p("recv", 1, None, STEP)
    assert not is_deadlock(states((sender, sending), (receiver, summing)))


def test_no_deadlock_is_reported_unless_every_rank_is_known_to_be_blocked():
    first, second = WaitTracker(), WaitTracker()
    blocked = (first, first.begin("barrier", BOTH, "0", STEP)), (second, second.begin_sum(BOTH, 2))
    assert is_deadlock(states(*blocked))
    assert not is_deadlock(states(*blocked, catches_up=True))
    assert not is_deadlock(states(*blocked, (WaitTracker(), None)))
    assert not is_deadlock(states(*blocked)[:1])
