"""Runs a job under torchrun on several emulated hosts."""

import contextlib
import subprocess
import tempfile
from functools import partial
from pathlib import Path

from support.commands import Command
from support.interpreters import torchrun, torchrun_inside
from support.launching import environment, kill_all, processes
from support.ports import free_port

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import DIRECTORY_PREFIX, ShmDirectory, root


class Cluster:
    """A job under torchrun with one worker on each emulated host.

    Args:
        job: folder with the configuration.
        hosts: number of hosts.
        net: the hosts' network namespaces, or None to use this machine's network.
    """

    def __init__(self, job, hosts, net=None):
        self.job, self.net = job, net
        self.rooms = [Path(tempfile.mkdtemp(prefix="host-", dir=root())) for _ in range(hosts)]
        self.address = net.addresses[0] if net else "127.0.0.1"
        self.held = contextlib.ExitStack()
        self.port = self.held.enter_context(free_port())
        self.running = {}
        self.commands = {}

    def start(self, host, *arguments, timeout_s=300, run="run", **variables):
        torchrun_options = [f"--nnodes={len(self.rooms)}", f"--node-rank={host}", "--nproc-per-node=1"]
        torchrun_options += [f"--master-addr={self.address}", f"--master-port={self.port}"]
        command = ["-m", "gosgd", "train", *arguments, f"run.dir={self.job}/{run}"]
        started = Command(
            self.job,
            [*torchrun_options, f"--rdzv-conf=timeout={timeout_s}", *command],
            environment() | {"GOSGD_SHM_DIR": str(self.rooms[host]), "UCX_TLS": "tcp"} | variables,
            partial(torchrun_inside, self.net.names[host]) if self.net else torchrun,
        )
        self.running[host] = self.commands[host] = self.held.enter_context(started)

    def start_all(self, *arguments):
        for host in range(len(self.rooms)):
            self.start(host, *arguments)

    def ended(self):
        """Wait for all processes and return their exit codes."""
        for process in self.running.values():
            process.communicate()
        codes = [process.returncode for process in self.running.values()]
        self.running.clear()
        return codes

    def views(self):
        """Return each host's view of the job's workers, or an empty list if some host has not joined yet."""
        found = [path for room in self.rooms for path in room.glob(f"{DIRECTORY_PREFIX}*")]
        return [JobMembers(ShmDirectory.open(path)) for path in found] if len(found) == len(self.rooms) else []

    def errors(self, host):
        return self.commands[host].output(1)

    def kill(self, host):
        """Kill all processes of a host at once."""
        room = f"GOSGD_SHM_DIR={self.rooms[host]}".encode()
        found = []
        for pid in processes(self.job):
            with contextlib.suppress(OSError):
                if room in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    found.append(pid)
        kill_all(found)
        self.running.pop(host).communicate()

    def end(self):
        for host in [*self.running]:
            self.kill(host)
        for room in self.rooms:
            subprocess.run(["rm", "-rf", str(room)], check=True)
        self.held.close()
