"""Supervisor messages about long computations and compilation while no steps are taken."""

import os
from types import SimpleNamespace

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.hang_watch import HangDetector
from gosgd.launch.diagnosis.local_ranks import StackFiles
from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.pauses import StallDetector, StallEvent
from gosgd.launch.diagnosis.rank_state import Activity, DiagnosisFiles, ProcessReport, RankState
from gosgd.launch.diagnosis.stacks import SourceLocation


def test_long_computation_is_reported_once_per_source_line():
    pauses = StallDetector(HangTimeouts(0.0))

    def pause(step, line, of_rank_1):
        places = (
            SourceLocation(f"train.py:{line}", "evaluate()"),
            SourceLocation(f"train.py:{line + 1}", "dist.barrier()"),
        )
        states = [
            RankState(rank=rank, progress=(step,), activity=activity, place=places[rank])
            for rank, activity in enumerate([Activity.WORKS, of_rank_1])
        ]
        return [pauses.detect_event(states, step, ()) for _ in range(3)]

    assert pause(10, 7, Activity.WAITS) == [None, StallEvent.LONG_WORK, None]
    assert pause(20, 7, Activity.WORKS) == [None, None, None]
    assert pause(30, 9, Activity.WAITS) == [None, StallEvent.LONG_WORK, None]


def test_compilation_is_announced_and_counts_as_stall_only_after_timeout(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("gosgd.launch.diagnosis.pauses.time", clock)
    pauses = StallDetector(HangTimeouts(15.0))

    def detect_event(seconds, step, *activities):
        clock.monotonic = lambda: seconds
        return pauses.detect_event(
            [RankState(rank=rank, activity=one) for rank, one in enumerate(activities)], step, ()
        )

    compiling = Activity.COMPILES, Activity.WAITS
    assert detect_event(0, 0, Activity.WORKS) is None
    assert [detect_event(seconds, 0, *compiling) for seconds in (1, 20, 100)] == [StallEvent.COMPILATION, None, None]
    assert detect_event(105, 0, Activity.WORKS) is None
    assert detect_event(106, 9, Activity.WORKS) is None
    assert [detect_event(seconds, 9, *compiling) for seconds in (107, 125, 500)] == [
        None,
        StallEvent.COMPILATION,
        StallEvent.LONG_WORK,
    ]
    assert detect_event(501, 9, Activity.COMPILES, Activity.STANDS) is StallEvent.HANG


def test_waiting_ranks_hang_only_if_no_data_moves_or_a_rank_is_suspended(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("gosgd.launch.diagnosis.pauses.time", clock)
    pauses = StallDetector(HangTimeouts(15.0))

    def detect_event(seconds, megabytes, other=Activity.WAITS):
        clock.monotonic = lambda: seconds
        receiver = RankState(rank=0, activity=Activity.WAITS, is_still=True, transferred_bytes=megabytes << 20)
        return pauses.detect_event([receiver, RankState(rank=1, activity=other, is_still=True)], 0, ())

    assert [detect_event(seconds, seconds) for seconds in (0, 20, 40)] == [None, StallEvent.TRANSFER, None]
    assert detect_event(41, 41, Activity.SILENT) is StallEvent.HANG
    assert [detect_event(seconds, 41) for seconds in (50, 60)] == [None, StallEvent.HANG]


def test_waiting_for_hosts_that_are_still_starting_is_no_hang(tmp_path, request):
    directory = ShmDirectory.create(3, 3)
    request.addfinalizer(directory.remove)
    state = RankState(rank=0, pid=os.getpid(), host="node", time=1e12, activity=Activity.WAITS, is_still=True)
    DiagnosisFiles(directory).write_report(ProcessReport(state=state, worker=0, group_size=1, thread=0))
    detector = HangDetector(directory, StackFiles(tmp_path), HangTimeouts(0.0))
    (line,) = (line for _ in range(2) for line in detector.poll({0: os.getpid()}, []))
    assert "ranks 1-2 are starting" in line and "hang" not in line
