"""`gosgd train --hosts a,b,c`: prints the torchrun command for each host, or runs this host's command."""

import math
import os
import re
import shlex
import socket
import sys
from collections.abc import Sequence
from typing import NoReturn

from gosgd.gossip.communication.store.signed_records import SECRET_ENV, secret_file
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.yaml_job import MASTER_PORT, load_yaml_job
from gosgd.launch.errors import DONE
from gosgd.launch.process_setup import python_path_env
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_HOST_PATTERN = re.compile(r"(?:\[([0-9a-fA-F:]+)\]|([\w.-]+))(?::(\d+))?")


def run(hosts: str, config: str, overrides: Sequence[str], workers: int | None, resume: str, here: bool) -> int:
    """Print the torchrun command for each host, or exec this host's command.

    Args:
        hosts: comma-separated host names, optionally with the port of torchrun's store on the first host.
        here: if True, execute this host's torchrun command instead of printing the commands.

    Raises:
        UserError: the configuration or the list is invalid, or this host is not in the list.
    """
    names, port = parse_hosts(hosts)
    job = load_yaml_job(config, overrides, len(names), workers, resume=resume)
    train_args = ["-m", "gosgd", "train", config, *overrides]
    train_args += [] if resume == NOT_RESUMED else ["--resume", resume]
    address = f"[{names[0]}]" if ":" in names[0] and job.method_traits.rendezvous == "gosgd" else names[0]
    commands = [
        [*job.arguments(job.run.name, address, port, rank, name), *train_args] for rank, name in enumerate(names)
    ]
    if here:
        rank = find_node_rank(names)
        if rank == 0:
            check_port_available(port)
        _exec_torchrun(commands[rank], job.run)
    for argument in train_args:
        reject_control_characters("argument", argument)
    reject_control_characters("secret file", secret_file())
    print(f"# {job.describe()}. On each host, in the same folder, with the same {SECRET_ENV} (or {secret_file()}):")
    for name, torchrun_args in zip(names, commands, strict=True):
        print(f"\n# {name}\n{shlex.join(['torchrun', *torchrun_args])}")
    return DONE


def _exec_torchrun(arguments: list[str], run: RunConfig) -> NoReturn:
    os.environ.setdefault("OMP_NUM_THREADS", str(run.train.threads))
    os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(math.ceil(run.run.grace_s)))  # read by torch 2.12+
    os.environ.update(python_path_env())
    os.execv(sys.executable, [sys.executable, "-m", "torch.distributed.run", *arguments])


def parse_hosts(hosts: str) -> tuple[list[str], int]:
    """Parse `a,b,c:29500` into host names and a port."""
    host_names, ports = [], set()
    for entry in hosts.split(","):
        match = _HOST_PATTERN.fullmatch(entry.strip())
        if match is None:
            raise UserError(f"--hosts: got {entry!r}, expected host, host:port or [address]:port, with commas between")
        host_names.append(match[1] or match[2])
        ports |= {int(match[3])} if match[3] else set()
    if duplicates := sorted({name for name in host_names if host_names.count(name) > 1}):
        raise UserError(f"--hosts: got {duplicates[0]} twice, expected each host once")
    if len(ports) > 1:
        raise UserError(
            f"--hosts: got ports {', '.join(map(str, sorted(ports)))}, expected a single port; give it only for the"
            " first host"
        )
    port = ports.pop() if ports else MASTER_PORT
    if not 0 < port < 65536:
        raise UserError(f"--hosts: got port {port}, expected 1 to 65535")
    return host_names, port


def find_node_rank(names: Sequence[str]) -> int:
    """Return this host's index in `names`, matching by host name first and then by IP address."""
    local_names = {socket.gethostname(), socket.gethostname().partition(".")[0]}
    matching_ranks = [rank for rank, name in enumerate(names) if name in local_names] or [
        rank for rank, name in enumerate(names) if _is_local_host(name)
    ]
    if len(matching_ranks) != 1:
        got = "none of" if not matching_ranks else f"{' and '.join(names[rank] for rank in matching_ranks)} of"
        raise UserError(
            f"--run: this host ({socket.gethostname()}) matches {got} --hosts {','.join(names)}, expected exactly one;"
            " remove --run to print the command, then run it yourself"
        )
    return matching_ranks[0]


def check_port_available(port: int) -> None:
    """Raise a `UserError` if torchrun cannot listen on the port because it is in use or reserved."""
    with socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET) as probe_socket:
        probe_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # allow a port that is still in TIME_WAIT
        try:
            probe_socket.bind(("", port))
        except OSError as error:
            raise UserError(
                f"--hosts: got port {port}, on which this host cannot listen ({error.strerror}); choose another one,"
                " the same on every host"
            ) from None


def _is_local_host(name: str) -> bool:
    """Return whether `name` resolves to an address of this host, by trying to bind a socket to it."""
    try:
        addresses = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # unknown or invalid name
        return False
    for family, socket_type, protocol, _, address in addresses:
        with socket.socket(family, socket_type, protocol) as probe_socket:
            try:
                probe_socket.bind(address)
            except OSError:
                continue
            return True
    return False
