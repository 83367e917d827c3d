"""Process that holds a lock and forks a child that outlives it."""

import os
import signal
import threading
from pathlib import Path

from gosgd.gossip.communication.membership.liveness_locks import LockProbe, lock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory


class Holder:
    def __init__(self, path: str) -> None:
        self.path = Path(path)

    def lock(self) -> bool:
        lock(self.path)
        return LockProbe(self.path).held()

    def make_a_job(self, capacity: int = 1, founders: int = 1) -> str:
        return str(ShmDirectory.create(capacity, founders).path)

    def find_a_job(self, token: str) -> str:
        return str(ShmDirectory.find_or_create(token, 2, 2).path)

    def start_threads(self, count: int) -> None:
        for _ in range(count):
            threading.Thread(target=threading.Event().wait, daemon=True).start()

    def fork_a_child(self) -> int:
        child = os.fork()
        if child == 0:
            signal.alarm(60)
            signal.pause()
            os._exit(0)
        return child
