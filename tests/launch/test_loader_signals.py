"""Only the processes of a `DataLoader` are shielded from stop signals."""

import multiprocessing
import signal
import sys

import pytest

from gosgd.utils.loader_signals import protect_loader_workers


def exit_with_whether_blocked():
    sys.exit(signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, []))


@pytest.mark.parametrize(("module", "is_blocked"), [("torch.utils.data.dataloader", 1), ("project.my_dataloader", 0)])
def test_a_process_of_the_users_own_module_can_be_terminated(module, is_blocked):
    process = multiprocessing.get_context("fork").Process(target=exit_with_whether_blocked)
    with protect_loader_workers():
        exec("process.start()", {"__name__": module, "process": process})
    process.join()
    assert process.exitcode == is_blocked
