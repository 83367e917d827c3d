"""Network namespaces with two interfaces, small jobs to start in them, and a record of their listening sockets."""

import contextlib
import ctypes
import ipaddress
import socket
import struct
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.interpreters import inside

from benchmarks.common.network_namespaces import network
from gosgd.gossip.communication.membership.shm_directory import root

LOOPBACK = "127.0.0.1"
FIRST_HOST = "10.77.0.1"
PORT = 29500
_CLONE_NEWUTS = 0x04000000
_LISTEN = "0A"
FILES = {
    "job.yaml": """\
name: sockets
data: {name: 'parts:data', batch_size: 2}
model: {name: mlp, hidden: [4]}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: gosgd}
train: {steps: 40}
run: {tensorboard: false}
""",
    "parts.py": """\
import time, torch
class Slow(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        time.sleep(0.01)
        return super().__getitem__(index)
def data():
    return Slow(torch.randn(16, 3), torch.arange(16) % 2), Slow(torch.randn(4, 3), torch.arange(4) % 2)
""",
    "attached.py": """\
import sys, time, torch, gosgd
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, method=sys.argv[1]) as exchange:
    model = exchange.wrap(model)
    for _ in range(40):
        model(torch.ones(1)).backward()
        optimizer.step()
        time.sleep(0.02)
""",
    "ddp.py": """\
import time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(40):
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    time.sleep(0.02)
torch.distributed.destroy_process_group()
""",
    "no_ddp.py": """\
import time, torch
torch.distributed.init_process_group("gloo")
weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight], 0.1)
for _ in range(40):
    weight.sum().backward()
    torch.distributed.all_reduce(weight.grad)
    optimizer.step()
    time.sleep(0.02)
torch.distributed.destroy_process_group()
""",
    "from_python.py": """\
import gosgd
if __name__ == "__main__":
    gosgd.train("job.yaml", ["exchange.method=fully_sync"], workers=2)
""",
}


def named_after(address, program, arguments):
    """Run a program on a host whose name resolves to `address`, where gloo would listen by default."""
    assert not ctypes.CDLL(None).unshare(_CLONE_NEWUTS)
    socket.sethostname(address)
    return program(arguments)


class Machine:
    """A network namespace with the interface eth0, and an interface eth1 that leads nowhere."""

    def __init__(self, net, index, folder, stack):
        self.name, self.address, self.other_address = net.names[index], net.addresses[index], f"10.78.0.{index + 1}"
        self.folder, self.stack, self.commands = folder / f"host-{index}", stack, []
        self.folder.mkdir()
        for name, text in FILES.items():
            (self.folder / name).write_text(text)
        self.memory = stack.enter_context(tempfile.TemporaryDirectory(prefix="host-", dir=root()))
        setup = f"link add eth1 up type veth peer name end\nlink set end up\naddr add {self.other_address}/24 dev eth1"
        subprocess.run(["ip", "-n", self.name, "-batch", "-"], input=setup, text=True, check=True)
        # /proc shows the sockets of a namespace through any process in it.
        self._inhabitant = stack.enter_context(
            subprocess.Popen([*net.inside(index), "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        self._inhabitant.stdin.write(b"\n")
        self._inhabitant.stdout.readline()
        stack.callback(self._inhabitant.kill)
        self.listened = set()

    def start(self, program, arguments, **variables):
        in_namespace = partial(inside, self.name, partial(named_after, self.other_address, program))
        variables = environment() | {"GOSGD_SHM_DIR": self.memory} | {k: str(v) for k, v in variables.items()}
        command = Command(self.folder, arguments.split(), variables, in_namespace)
        self.commands.append(self.stack.enter_context(command))

    def note_sockets(self):
        for table in Path(f"/proc/{self._inhabitant.pid}/net").glob("tcp*"):
            for _, local, _, state, *_ in map(str.split, table.read_text().splitlines()):
                if state == _LISTEN:
                    words, port = local.split(":")
                    packed = b"".join(struct.pack("=I", int(words[at : at + 8], 16)) for at in range(0, len(words), 8))
                    self.listened.add((str(ipaddress.ip_address(packed)), int(port, 16)))

    def addresses(self, except_port=None):
        return {address for address, port in self.listened if port != except_port}


@pytest.fixture
def machines(tmp_path):
    with contextlib.ExitStack() as stack:

        def make(count):
            net = stack.enter_context(network(count))
            return [Machine(net, index, tmp_path, stack) for index in range(count)]

        yield make


def watch(*machines, until=None):
    """Note the listening sockets until all commands have succeeded, or the condition holds."""
    commands = [command for machine in machines for command in machine.commands]
    while (codes := {command.poll() for command in commands}) != {0} and not (until and until()):
        assert codes <= {None, 0}, "\n".join(command.output(1) for command in commands)
        for machine in machines:
            machine.note_sockets()
        time.sleep(0.05)
    print(*(f"{machine.address}: {sorted(machine.listened)}" for machine in machines), sep="\n")


def by_hand(rank, address):
    return {"RANK": rank, "WORLD_SIZE": 2, "MASTER_ADDR": address, "MASTER_PORT": PORT}
