"""`gosgd train --detach`, an option of the first release."""

import json
import os
import re
import signal

import pytest
from support.commands import Command, environment
from support.remote_objects import process_state, until

MODEL = '''
import os, time
from torch import nn

class Waiting(nn.Linear):
    """Stops in its tenth step while the file `wait` exists."""

    def __init__(self, fail=False):
        super().__init__(64, 10)
        self.steps, self.fail = 0, fail

    def forward(self, x):
        self.steps += self.training and "RANK" in os.environ
        if self.steps and self.fail:
            raise ValueError("got a batch, expected none")
        while self.steps == 10 and os.path.exists("wait"):
            time.sleep(0.02)
        return super().forward(x.flatten(1))
'''
WARNING = "gosgd: warning: `--detach` is deprecated; use `nohup gosgd train ... > train.log 2>&1 &`"


def detach(folder, *settings):
    (folder / "waiting.py").write_text(MODEL)
    common = ["model={name: 'waiting:Waiting'}", "train.steps=40", "run.tensorboard=false", "run.dir=run"]
    with Command(folder, ["train", "digits", "--detach", "--workers=2", *common, *settings], environment()) as process:
        out, err = process.communicate()
    return process.returncode, out, err.splitlines()


@pytest.mark.parametrize("launcher_is_killed", [False, True])
def test_a_detached_job_trains_to_its_end_after_the_command_has_returned(tmp_path, launcher_is_killed):
    (tmp_path / "wait").touch()
    try:
        code, out, err = detach(tmp_path)
        assert (code, err) == (0, [WARNING])
        shown = dict(re.findall(r"^(\S.*?)  +(\S.*)$", out, re.MULTILINE))
        launcher = int(shown["process id"])
        log = tmp_path / "run/logs/launcher.log"
        assert (shown["follow it"], shown["stop it"]) == (f"tail -f {log}", f"kill {launcher}")
        assert os.getsid(launcher) == launcher
        workers = [int(path.read_text()) for path in tmp_path.glob("run/workers/*/pid")]
        assert len(workers) == 2
        if launcher_is_killed:
            os.kill(launcher, signal.SIGKILL)
            until(lambda: has_ended(launcher))
    finally:
        (tmp_path / "wait").unlink()
    until(lambda: all(has_ended(pid) for pid in [launcher, *workers]))
    summary = json.loads((tmp_path / "run/final/summary.json").read_text())
    assert not summary["interrupted"]
    assert summary["steps_total"] >= 80
    assert launcher_is_killed or "consensus model on test data" in log.read_text()


def has_ended(pid):
    return process_state(pid) in "Z"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "complaint"), [("exchange.rho=-1", "exchange.rho: got -1"), ("model.fail=true", "got a batch")]
)
def test_a_job_that_cannot_start_says_so_in_the_terminal(tmp_path, setting, complaint):
    code, out, err = detach(tmp_path, setting)
    assert (code, out, err[0]) == (2, "", WARNING)
    assert complaint in err[-1]
