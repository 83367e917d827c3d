"""The time breakdown measures time on the GPU, and never synchronizes with it."""

import time

import pytest
import torch
from support.gpus import blocked

from gosgd.gossip.communication.recorder import Recorder

pytestmark = pytest.mark.gpu(only="stand-in")


def test_kernels_count_for_the_activity_that_has_launched_them():
    recorder = Recorder()
    recorder.start(time.monotonic(), torch.device("cuda:0"))
    with blocked(torch.cuda.current_stream()):
        for step in range(3):
            recorder.switch("compute")
            torch.cuda._sleep(10**8)
            with recorder.during("data"):
                time.sleep(0.01)
            recorder.end_step(step, time.monotonic())
        recorder.update()
        assert recorder.steps == 0
    torch.cuda.synchronize()
    recorder.update()
    assert recorder.steps == 3
    assert recorder.seconds["compute"] >= 0.299


def test_activities_and_messages_share_a_clock_although_the_device_was_behind_at_the_start():
    recorder = Recorder()
    torch.cuda._sleep(3 * 10**8)
    recorder.start(time.monotonic(), torch.device("cuda:0"))
    torch.cuda.synchronize()
    recorder.switch("exchange")
    torch.cuda.synchronize()
    recorder.send(1, 4, key="message")
    recorder.confirm("message")
    time.sleep(0.05)
    recorder.end_step(0, time.monotonic())
    torch.cuda.synchronize()
    recorder.update()
    timeline = recorder.timeline()
    assert timeline["send"][0][0] < timeline["exchange"][0][1]
