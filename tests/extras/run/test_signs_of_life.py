"""The failure detector distinguishes between running, suspended, unresponsive and dead processes."""

import os
import pickle
import signal
import subprocess
import sys
import time

import pytest
from support.remote_objects import until

from gosgd.extras.run.ranks.board import BOARD_FOLDER, Board
from gosgd.extras.run.ranks.running_ranks import RunningRanks
from gosgd.extras.run.ranks.signs_of_life import RankProcess, SignsOnBoard
from gosgd.extras.run.ranks.status import Status
from gosgd.gossip.communication.membership.failure_detector import FailureDetector, Liveness
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory

HOLDS_LOCK = "import fcntl, sys; fcntl.lockf(file := open(sys.argv[1], 'w'), fcntl.LOCK_EX); print(flush=True); input()"


@pytest.fixture
def board(tmp_path):
    return Board(tmp_path / "board")


def test_a_local_process_without_a_heartbeat_responds_unless_it_is_stopped_or_dead(board):
    signs = SignsOnBoard(board, 0, "here")
    detector = FailureDetector(signs, silence_s=0.0)
    command = [sys.executable, "-c", HOLDS_LOCK, signs.lock_of(1, 0)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            process = RankProcess(1, 0, "here", child.pid)
            assert [detector.liveness(process) for _ in range(3)] == [Liveness.RESPONDS] * 3
            child.send_signal(signal.SIGSTOP)
            until(lambda: detector.liveness(process) is Liveness.FROZEN)
            child.send_signal(signal.SIGCONT)
            until(lambda: detector.liveness(process) is Liveness.RESPONDS)
        finally:
            child.kill()
    assert detector.liveness(process) is Liveness.ENDED


def test_a_process_of_another_host_responds_only_while_its_heartbeat_arrives(board):
    detector = FailureDetector(SignsOnBoard(board, 0, "here"), silence_s=0.0)
    process = RankProcess(1, 0, "there", os.getpid())
    until(lambda: detector.liveness(process) is Liveness.UNREACHABLE)
    theirs = FailureDetector(SignsOnBoard(board, 1, "there"), silence_s=0.0)
    theirs.start_heartbeat(0.01)
    try:
        until(lambda: detector.liveness(process) is Liveness.RESPONDS)
    finally:
        theirs.close()
    until(lambda: detector.liveness(process) is Liveness.UNREACHABLE)


def test_a_supervisor_reports_a_process_only_while_it_runs(request):
    directory = ShmDirectory.create(2, 2)
    request.addfinalizer(directory.remove)
    board, running = Board(directory.path / BOARD_FOLDER), RunningRanks(directory)
    command = [sys.executable, "-c", HOLDS_LOCK, SignsOnBoard(board, 1, directory.host()).lock_of(1, 0)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            board.replace("rank-1", pickle.dumps(status := Status(0, child.pid, directory.host())))
            for age_s in (0, 60):
                running.record_remote_liveness(dict.fromkeys(running.list_local_processes(), time.monotonic() - age_s))
                assert running.is_reported(RankProcess.of(1, status)) == (age_s == 0)
            child.send_signal(signal.SIGSTOP)
            until(lambda: not running.list_local_processes())
        finally:
            child.kill()
    assert not running.list_local_processes()
