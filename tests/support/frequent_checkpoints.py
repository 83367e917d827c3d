"""An optimizer and a loop whose workers save automatic checkpoints as often as they can, instead of once a minute."""

import os
import threading
import time

from support import loops
from support.simulated_jobs import DisturbedSGD

from gosgd.gossip.runtime.lifecycle import stop_barrier
from gosgd.trainers.worker import checkpoint_timer

OPTIMIZER = "optimizer.name=support.frequent_checkpoints:HurriedSGD"


def hurry():
    if "RANK" in os.environ:  # the launcher also builds an optimizer, and it runs in the process of the tests
        checkpoint_timer.FIRST_CHECKPOINT_S = 0.0
        checkpoint_timer.save_interval_s = lambda *_: 0.0
        stop_barrier._POLL_S = 0.002


def pause():
    """Keep the job from ending before the workers have agreed on a step and written it, however busy the machine is."""
    time.sleep(0.01)
    for thread in threading.enumerate():
        if thread.name == "gosgd-checkpoint":
            thread.join()


class HurriedSGD(DisturbedSGD):
    def step(self):
        hurry()
        pause()
        super().step()


def loop(worker):
    hurry()
    steps = worker.steps

    def slow_steps():
        for step in steps():
            pause()
            yield step

    worker.steps = slow_steps
    loops.imitation(worker)
