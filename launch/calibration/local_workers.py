"""Starts the workers of a calibration on this host, if neither torchrun nor srun has done so."""

import contextlib
import os
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from gosgd.gossip.communication.network import LOOPBACK, serve_store
from gosgd.gossip.communication.store.signed_records import SECRET_ENV
from gosgd.launch.errors import DONE, FAILED, INVALID_INPUT, print_message
from gosgd.launch.process_setup import SUPERVISOR_ENV
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.fork_server import ForkServer, ProcessSpec

_POLL_S = 0.1
_GRACE_S = 10.0
"""After a failure, the other workers get this long to remove their files."""


def run_local_workers(arguments: Sequence[str], workers: int, fork_server: ForkServer) -> int:
    """Run a gosgd command once per worker, in the environment that torchrun would set, and return the exit code."""
    store = serve_store(LOOPBACK, wait_for_workers=False)
    environment = {"WORLD_SIZE": str(workers), "LOCAL_WORLD_SIZE": str(workers), "MASTER_ADDR": LOOPBACK}
    environment |= {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    environment |= {SECRET_ENV: secrets.token_hex(32), SUPERVISOR_ENV: str(os.getpid())}
    running: dict[int, int] = {}
    failures: dict[int, int] = {}
    shown = ""
    with tempfile.TemporaryDirectory() as folder:
        outputs, messages = ([Path(folder, f"{rank}.{kind}") for rank in range(workers)] for kind in ("out", "err"))
        try:
            for rank in range(workers):
                messages[rank].touch()
                own = environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
                spec = ProcessSpec("gosgd-calibrate", "gosgd.__main__", arguments, own, outputs[rank], messages[rank])
                running[fork_server.start(spec)] = rank
            while running and not failures:
                time.sleep(_POLL_S)
                failures = _reap(running)
                text = messages[0].read_text(errors="replace")
                print(text.removeprefix(shown), end="", file=sys.stderr, flush=True)
                shown = text
        finally:
            _stop(running)
        if not failures:
            print(outputs[0].read_text(errors="replace"), end="")
            return DONE
        rank, exit_code = min(failures.items())
        if rank:
            print(messages[rank].read_text(errors="replace"), end="", file=sys.stderr)
    if exit_code < 0:
        print_message(f"worker {rank} {describe_exit(exit_code)}, so nothing was written")
    return INVALID_INPUT if exit_code == INVALID_INPUT else FAILED


def _reap(running: dict[int, int]) -> dict[int, int]:
    """Remove the processes that have ended, and return the exit codes of the failed ones by rank."""
    failures = {}
    for pid in list(running):
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            rank = running.pop(pid)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # its DataLoader workers
            if status:
                failures[rank] = os.waitstatus_to_exitcode(status)
    return failures


def _stop(running: dict[int, int]) -> None:
    deadline = time.monotonic() + _GRACE_S
    for pid in running:
        os.kill(pid, signal.SIGTERM)
    while running:
        time.sleep(_POLL_S)
        for pid in running if time.monotonic() > deadline else ():
            os.kill(pid, signal.SIGKILL)
        _reap(running)
