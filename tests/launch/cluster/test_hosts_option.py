"""`gosgd train --hosts`: the printed torchrun commands, and `--run`."""

import contextlib
import os
import pickle
import re
import shlex
import signal
import socket
from datetime import timedelta

import pytest
from support.commands import Command
from support.interpreters import python, torchrun
from support.launching import environment, pid_of, steps_made, until
from support.ports import free_port
from support.run_files import summary_of
from torch.distributed.elastic.rendezvous import RendezvousParameters, RendezvousStateError
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import create_backend
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler
from torch.distributed.run import config_from_args, get_args_parser

from gosgd.launch.cli.main import main
from gosgd.launch.cluster.host_list import find_node_rank, parse_hosts


def lines(capsys, *arguments):
    """Return the printed commands by host."""
    assert main(["train", *arguments]) == 0
    return dict(re.findall(r"^# (\S+)\n(torchrun .*)$", capsys.readouterr().out, re.MULTILINE))


def parse_torchrun(line):
    """Parse a command with torchrun's own parser."""
    program, *arguments = shlex.split(line)
    assert program == "torchrun"
    return get_args_parser().parse_args(arguments)


def test_each_host_gets_torchrun_command_with_node_rank_and_master_address(job, capsys):
    found = lines(capsys, "small.yaml", "train.steps=5", "--hosts", "a,b.lab,10.0.0.3:31000", "--workers", "4")
    assert [*found] == ["a", "b.lab", "10.0.0.3"]
    for rank, line in enumerate(found.values()):
        given = parse_torchrun(line)
        assert (given.nnodes, given.nproc_per_node, given.node_rank) == ("3", "4", rank)
        assert (given.rdzv_backend, given.master_addr, given.master_port) == ("static", "a", 31000)
        assert (given.module, given.training_script) == (True, "gosgd")
        assert given.training_script_args == ["train", "small.yaml", "train.steps=5"]


def test_collective_method_uses_the_signed_rendezvous(job, capsys):
    found = lines(
        capsys, "small.yaml", "exchange={method: persyn, tau: 5}", "--hosts", "[fe80::1],b", "--resume", "auto"
    )
    for rank, (host, line) in enumerate(found.items()):
        given = parse_torchrun(line)
        assert (given.rdzv_backend, given.rdzv_endpoint, given.rdzv_id) == ("gosgd", "[fe80::1]:29500", "small")
        assert given.local_addr == host, "the host's own name may resolve to the loopback interface"
        assert given.rdzv_conf == f"join_timeout=600,read_timeout=600,is_host={int(rank == 0)}"
        assert given.nproc_per_node == "2"
        assert given.training_script_args[-2:] == ["--resume", "auto"]


def test_the_c10d_rendezvous_connects_to_the_first_host_with_the_documented_time_limit(job, capsys):
    """Let torch parse the printed options and create the store, whose timeout is also the connection timeout."""
    with free_port() as port:
        (line,) = lines(capsys, "small.yaml", "exchange={method: fully_sync}", "--hosts", f"127.0.0.1:{port}").values()
        config, _, _ = config_from_args(parse_torchrun(line))
        options = RendezvousParameters("c10d", config.rdzv_endpoint, config.run_id, 1, 1, **config.rdzv_configs)
        _, store = create_backend(options)
        assert store.timeout == timedelta(seconds=600)


class MakesFolder:
    def __reduce__(self):
        return os.mkdir, ("unpickled",)


def test_the_rendezvous_of_a_collective_job_unpickles_only_signed_states(job, capsys, monkeypatch):
    monkeypatch.setenv("GOSGD_SECRET", "s" * 32)
    with free_port() as port:
        (line,) = lines(capsys, "small.yaml", "exchange={method: persyn}", "--hosts", f"127.0.0.1:{port}").values()
        config, _, _ = config_from_args(parse_torchrun(line))
        options = RendezvousParameters(
            config.rdzv_backend, config.rdzv_endpoint, config.run_id, 1, 1, **config.rdzv_configs
        )
        handler = get_rendezvous_handler(options)
        options.config["is_host"] = False
        stranger, _ = create_backend(options)
        stranger.set_state(pickle.dumps(MakesFolder()))
        with pytest.raises(RendezvousStateError, match="wrong signature"):
            handler.next_rendezvous()
    assert not (job / "unpickled").exists()


def test_run_flag_execs_torchrun_command_of_local_host(job):
    interpreter = job / "interpreter"
    shown = '"$OMP_NUM_THREADS" "$PYTHONSAFEPATH" "$GOSGD_OWN_PYTHONPATH"'
    interpreter.write_text(f'#!/bin/sh\necho $$ {shown} "$@"\nexit 3\n')
    interpreter.chmod(0o755)
    program = (
        "import sys; from gosgd.launch.cli.main import main; sys.executable = sys.argv[1]; sys.exit(main(sys.argv[2:]))"
    )
    options = ["train.threads=3", "--workers", "2", "--hosts", "198.51.100.1,127.0.0.1:31000", "--run"]
    command = ["-c", program, str(interpreter), "train", "small.yaml", *options]
    variables = {name: value for name, value in environment().items() if name != "OMP_NUM_THREADS"}
    with Command(job, command, variables, python) as process:
        said, _ = process.communicate()
    assert process.returncode == 3
    line = "-m torch.distributed.run --nnodes=2 --nproc-per-node=2 --max-restarts=3 --rdzv-id=small"
    line += " --rdzv-conf=timeout=600 --node-rank=1"
    where = "--master-addr=198.51.100.1 --master-port=31000 -m gosgd train small.yaml train.threads=3"
    own_path = environment()["PYTHONPATH"]  # saved so that a worker's subprocesses get it back
    assert said == f"{process.pid} 3 1 {own_path} {line} {where}\n"


def test_local_host_is_identified_by_hostname_or_ip_address():
    assert find_node_rank(["no-such-host.invalid", socket.gethostname()]) == 1
    assert find_node_rank(["127.0.0.1", "198.51.100.1"]) == 0
    with pytest.raises(ValueError, match=r"matches none of --hosts 198\.51\.100\.1, expected exactly one"):
        find_node_rank(["198.51.100.1"])
    with pytest.raises(ValueError, match=r"matches 127\.0\.0\.1 and localhost of"):
        find_node_rank(["127.0.0.1", "localhost"])


def test_first_host_rejects_port_in_use(job, capsys):
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        hosts = f"127.0.0.1,198.51.100.1:{port}"
        assert main(["train", "small.yaml", "--hosts", hosts, "--run"]) == 2
    said = f"gosgd: --hosts: got port {port}, on which this host cannot listen (Address already in use); choose"
    assert capsys.readouterr().err.startswith(said)


def test_host_list_is_parsed_with_and_without_port():
    assert parse_hosts("a") == (["a"], 29500)
    assert parse_hosts("a:1, b:1") == (["a", "b"], 1)
    assert parse_hosts("[::1]:7,b") == (["::1", "b"], 7)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--hosts", "a,,b"], "--hosts: got '', expected host, host:port or"),
        (["--hosts", "a b"], "--hosts: got 'a b', expected host"),
        (["--hosts", "a,b,a"], "--hosts: got a twice, expected each host once"),
        (["--hosts", "a:1,b:2"], "--hosts: got ports 1, 2, expected a single port"),
        (["--hosts", "a:70000"], "--hosts: got port 70000, expected 1 to 65535"),
        (["--hosts", "a,b", "--workers", "0"], "got 0 workers on a node, expected 1 or more"),
        (["--hosts", "a,b", "--workers", "600"], "got 1200 workers, expected 1 to 1024"),
        (["--hosts", "a,b", "exchange.roh=1"], r"exchange\.roh: got an unknown key"),
        (["--hosts", "a,b", "--dry-run"], "--hosts cannot be combined with --join, --dry-run"),
        (["--hosts", "198.51.100.1,198.51.100.2", "--run"], "matches none of --hosts"),
        (["--run"], "got --run without --hosts"),
    ],
)
def test_invalid_options_are_rejected_with_one_line_message(job, capsys, arguments, said):
    assert main(["train", "small.yaml", *arguments]) == 2
    captured = capsys.readouterr()
    assert re.search(said, captured.err), captured.err
    assert captured.err.count("\n") == 1
    assert captured.out == ""


@pytest.mark.slow
@pytest.mark.nightly
def test_the_signed_rendezvous_restarts_all_nodes_after_a_worker_has_failed(job, capsys):
    (job / "slowly").touch()
    options = "exchange={method: persyn}", "train.steps=100", "run.checkpoint_every=10", "run.dir=run", "--workers=1"
    with free_port() as port, contextlib.ExitStack() as stack:
        commands = lines(capsys, "own.yaml", *options, "--hosts", f"127.0.0.1:{port},localhost").values()
        variables = environment() | {"GOSGD_SECRET": "s" * 32}
        nodes = [stack.enter_context(Command(job, shlex.split(line)[1:], variables, torchrun)) for line in commands]
        until(lambda: steps_made(1) > 30)
        os.kill(pid_of(job, 1), signal.SIGKILL)
        (job / "slowly").unlink()
        errors = "".join(node.communicate()[1] for node in nodes)
    assert [node.returncode for node in nodes] == [0, 0], errors
    assert errors.count("resumes from step") == 2
    assert summary_of(job)["steps"] == 100
