"""gosgd's scan of the objects in a process does not disturb the script's other threads."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gosgd.extras.run.state.parameter_copies import only_copy_of


@pytest.mark.slow
def test_a_thread_can_build_tuples_while_gosgd_looks_for_a_moving_average(request):
    def build_tuples():
        while not has_ended.is_set():
            tuple(has_begun.set() or time.sleep(0.0001) or [number] for number in range(2))

    interval, has_begun, has_ended = sys.getswitchinterval(), threading.Event(), threading.Event()
    request.addfinalizer(lambda: sys.setswitchinterval(interval))
    sys.setswitchinterval(0.0001)
    model = torch.nn.Linear(37, 41)
    average = [one.detach().clone() for one in model.parameters()]
    with ThreadPoolExecutor() as pool:
        thread = pool.submit(build_tuples)
        try:
            has_begun.wait()
            found = [only_copy_of(list(model.parameters())) for _ in range(3)]
        finally:
            has_ended.set()
    thread.result()
    assert found[0][0] is average[0]
