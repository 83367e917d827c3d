"""Which signals ask a launcher to kill its workers instead of waiting until they have saved."""

import signal

import pytest

from gosgd.launch.supervisor import interruption


@pytest.mark.parametrize(("second", "requests"), [(signal.SIGINT, 1), (signal.SIGTERM, 1), (signal.SIGUSR2, 0)])
def test_the_signal_that_slurm_scripts_repeat_is_no_second_request(monkeypatch, second, requests):
    monkeypatch.setattr(interruption, "_PAIR_S", -1.0)
    with interruption.Interruption() as received:
        signal.raise_signal(signal.SIGUSR2)
        signal.raise_signal(second)
    assert (received.signal, received.repeated) == (signal.SIGUSR2, requests)
