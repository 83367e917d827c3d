"""What a process says of its own main thread."""

import os

from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.launch.diagnosis.rank_state import Activity
from gosgd.launch.diagnosis.reporter import Reporter
from gosgd.trainers.user_scripts.ranks.waits import Wait


class Told(Reporter):
    """Is told whether its thread waits, and keeps its last report."""

    def _add_wait(self, state, stack):
        state.wait = self.wait

    def _write(self, state, stacks):
        self.state = state


def test_the_time_of_a_wait_that_has_ended_does_not_count_as_standing_still():
    directory = JobDirectory.create(1, 1)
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
