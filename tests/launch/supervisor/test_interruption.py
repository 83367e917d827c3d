"""Which repeated signals make the launcher kill its workers without waiting for their checkpoints."""

import signal

import pytest

from gosgd.launch.supervisor import interruption


@pytest.mark.parametrize(("second", "requests"), [(signal.SIGINT, 1), (signal.SIGTERM, 1), (signal.SIGUSR2, 0)])
def test_repeated_slurm_sigusr2_does_not_force_kill(monkeypatch, second, requests):
    monkeypatch.setattr(interruption, "_SIGNAL_DEBOUNCE_S", -1.0)
    with interruption.StopSignalRecorder() as received:
        signal.raise_signal(signal.SIGUSR2)
        signal.raise_signal(second)
    assert (received.signal, received.repeat_count) == (signal.SIGUSR2, requests)
