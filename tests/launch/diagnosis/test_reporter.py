"""Each process reports whether its main thread is working, waiting, compiling or stalled."""

import os
import subprocess
import sys

import pytest
import torch

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.hang_watch import HangDetector
from gosgd.launch.diagnosis.local_ranks import StackFiles
from gosgd.launch.diagnosis.patience import HangTimeouts
from gosgd.launch.diagnosis.rank_state import Activity
from gosgd.launch.diagnosis.reporter import Reporter
from gosgd.launch.diagnosis.waits import Wait


class Told(Reporter):
    """A reporter whose wait state is set by the test, and which keeps its last report instead of writing it."""

    def _add_wait(self, state, stack):
        state.wait = self.wait

    def _write(self, state, stacks):
        self.state = state


def test_time_in_completed_barrier_does_not_count_as_stall():
    directory = ShmDirectory.create(1, 1)
    reporter, activities = Told(Job(0, 1, 0, directory, supervised=True)), []
    try:
        for reporter.wait in 40 * [Wait("barrier")] + 40 * [None]:
            reporter.report()
            activities.append(reporter.state.activity)
    finally:
        os.close(reporter._dump)
        directory.remove()
    assert activities[39:42] == [Activity.WAITS, Activity.WORKS, Activity.WORKS]
    assert activities[-1] is Activity.STANDS


@pytest.mark.slow
def test_thread_inside_compiler_is_reported_as_compiling():
    directory = ShmDirectory.create(1, 1)
    reporter = Told(Job(0, 1, 0, directory, supervised=True))
    reporter.wait = None

    def backend(graph, inputs):
        reporter.report()
        return graph

    try:
        torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))
    finally:
        os.close(reporter._dump)
        directory.remove()
    assert reporter.state.activity is Activity.COMPILES


STARTS_COLLECTIVES = """
import os, sys, torch, torch.distributed as dist
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.reporter import Reporter

class Printed(Reporter):
    def _write(self, state, stacks):
        print(state.wait is not None, flush=True)

def init(rank):
    dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=2)

read_end, write_end = os.pipe()
if not os.fork():  # a peer that never joins the collectives
    os.close(write_end)
    init(1)
    os.read(read_end, 1)
    os._exit(0)
directory = ShmDirectory.create(1, 1)
reporter = Printed(Job(0, 1, 0, directory, supervised=True))
directory.remove()
init(0)
for is_busy in (True, True, True, False):
    if is_busy:
        dist.all_reduce(torch.ones(1), async_op=True)
    reporter.report()
os._exit(0)
"""


@pytest.mark.slow
def test_the_flight_recorder_is_not_dumped_while_collectives_start(tmp_path):
    """A full dump holds the GIL for about 0.1 s, and a healthy DDP worker is nearly always in a collective."""
    command = [sys.executable, "-c", STARTS_COLLECTIVES, str(tmp_path / "store")]
    assert subprocess.check_output(command, text=True, timeout=120).split() == ["False", "False", "False", "True"]


def test_supervisor_continues_if_rank_report_is_unreadable(tmp_path, request):
    directory = ShmDirectory.create(1, 1)
    request.addfinalizer(directory.remove)
    (directory.path / "report-0.json").write_text("{")
    watch = HangDetector(directory, StackFiles(tmp_path), HangTimeouts.from_environment())
    assert "hang detection has failed" in watch.poll({0: None}, [])[0] and not watch.warnings()
