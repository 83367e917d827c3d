"""The launcher names the workers for which a job waits."""

import os
import signal

import pytest
from launching import pid_of, started, steps_made, until
from support.commands import gosgd

from gosgd.launch.supervisor import stalls

pytestmark = pytest.mark.slow

MODEL = """
import os, time
from pathlib import Path

from torch import nn

class Hanging(nn.Linear):
    '''Hangs in the fifth step of one worker, until there is a file `go`.'''

    def __init__(self, shape, classes, rank):
        super().__init__(shape[0], classes)
        self.rank, self.calls = str(rank), 0

    def forward(self, x):
        self.calls += self.training
        while self.calls == 5 and os.environ.get("RANK") == self.rank and not Path("go").exists():
            time.sleep(0.01)
        return super().forward(x)
"""


def impatient(arguments):
    stalls._PATIENCE_S = 1.5
    return gosgd(arguments)


def waits_for(process, text):
    until(lambda: text in process.output(1) or process.poll() is not None)
    assert text in process.output(1)


@pytest.mark.parametrize(("method", "rank"), [("fully_sync", 1), ("persyn, tau: 3", 0), ("gosgd", 1)])
def test_a_worker_that_hangs_is_named_when_the_others_wait_for_it(job, method, rank):
    (job / "hanging.py").write_text(MODEL)
    given = [f"model={{name: 'hanging:Hanging', rank: {rank}}}", f"exchange={{method: {method}}}", "train.steps=20"]
    with started(job, "train", "own.yaml", *given, program=impatient) as process:
        waits_for(process, f"waits for worker {rank} (process ")
        assert f"waits for worker {rank} (process {pid_of(job, rank)})" in process.output(1)
        (job / "go").touch()
        assert process.wait() == 0


def test_a_stopped_worker_is_named(job):
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", "exchange={method: fully_sync}", program=impatient) as process:
        until(lambda: steps_made(1) > 2)
        os.kill(pid := pid_of(job, 1), signal.SIGSTOP)
        waits_for(process, f"waits for worker 1 (process {pid} is stopped)")
        process.terminate()
        assert process.wait() == 0
