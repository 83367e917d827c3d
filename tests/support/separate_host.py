"""An emulated host that shares no files with other hosts."""

import contextlib
import json
import shutil
import tempfile
from functools import partial
from pathlib import Path

from support.commands import Command, gosgd
from support.interpreters import inside
from support.launching import OWN, PARTS, environment, kill_all, processes, until

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import DIRECTORY_PREFIX, ShmDirectory, root

SECRET = "the secret of these hosts"


class Host:
    """A host with its own folder, home, shared memory and data. Its workers are slowed down until `hurry` is called."""

    def __init__(self, folder, namespace=None):
        self.folder = folder
        self.run = folder / "runs" / "own"
        self.room = Path(tempfile.mkdtemp(prefix="host-", dir=root()))
        self.program = partial(inside, namespace, gosgd) if namespace else gosgd
        self.commands = contextlib.ExitStack()
        (folder / "home").mkdir(parents=True)
        (folder / "parts.py").write_text(PARTS.replace("sleep(0.02)", "sleep(0.1)"))
        (folder / "slowly").touch()

    def start(self, *arguments, **variables):
        own = {"HOME": str(self.folder / "home"), "GOSGD_SHM_DIR": str(self.room)}
        own |= {"GOSGD_SECRET": SECRET, "UCX_TLS": "tcp"}
        command = Command(self.folder, arguments, environment() | own | variables, self.program)
        self.command = self.commands.enter_context(command)

    def begin(self, address, *arguments):
        (self.folder / "own.yaml").write_text(OWN)
        self.start("train", "own.yaml", "--listen", address, *arguments)

    def errors(self):
        return self.command.output(1)

    def wait_until(self, condition):
        until(lambda: condition() or self.command.poll() is not None)
        assert condition(), self.errors()

    def says(self, text):
        self.wait_until(lambda: text in self.errors())

    def members(self):
        """Return the step count of each live worker on this host."""
        with contextlib.suppress(OSError, ValueError):
            for path in self.room.glob(f"{DIRECTORY_PREFIX}*"):
                view = JobView.open(ShmDirectory.open(path))
                return {member: view.status(member).process_steps for member in view.members() if not view.dead(member)}
        return {}

    def trains(self, *members):
        """Wait until each of these workers has taken more steps, and assert that the host has no other workers."""
        before = self.members()
        self.wait_until(lambda: all(self.members().get(one, 0) > before.get(one, 0) + 2 for one in members))
        assert sorted(self.members()) == sorted(members)

    def hurry(self):
        (self.folder / "slowly").unlink()

    def ends(self):
        assert self.command.wait() == 0, self.errors()
        assert [*self.room.iterdir()] == []

    def stop(self):
        self.command.terminate()
        self.ends()

    def kill(self):
        kill_all(processes(self.folder))
        self.command.wait()

    def summary(self):
        return json.loads((self.run / "final" / "summary.json").read_text())

    def remove(self):
        kill_all(processes(self.folder))
        self.commands.close()
        shutil.rmtree(self.room)
