"""A torchrun command line still works when `torchrun` is replaced by `gosgd run`."""

import json
import os
import re
import sys

import pytest
import yaml
from support.commands import Command, environment, gosgd
from support.hosts import why_no_nixl
from support.interpreters import Fork, torchrun
from torch.distributed.run import get_args_parser

from gosgd.launch.cli.main import main
from gosgd.launch.cli.parser import parse

SCRIPT = """
import json, os, sys
from pathlib import Path

import torch
import torch.distributed as dist

seen = {name: os.environ.get(name) for name in ("WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "CUDA_VISIBLE_DEVICES")}
if sys.argv[1:] == ["meet"]:
    rank = int(os.environ["RANK"])
    store = dist.TCPStore(seen["MASTER_ADDR"], int(seen["MASTER_PORT"]), 2, is_master=rank == 0)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.ones(1)).backward()
optimizer.step()
ranks = torch.ones(1)
dist.all_reduce(ranks)
Path(f"seen-{dist.get_rank()}.json").write_text(json.dumps(seen | {"ranks": ranks.item(), "arguments": sys.argv[1:]}))
dist.destroy_process_group()
"""

VARIABLES = """
import json, os, signal
from pathlib import Path

if (os.environ.get("DIES"), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (os.environ["RANK"], "0"):
    os.kill(os.getpid(), signal.SIGKILL)
Path(f"variables-{os.environ['RANK']}.json").write_text(json.dumps(dict(os.environ)))
"""


@pytest.fixture(autouse=True)
def script(job):
    (job / "train.py").write_text(SCRIPT)


def with_forks_of_torchrun(arguments):
    """Run `gosgd` in this process. If it starts torchrun, torchrun forks its workers, which saves importing torch."""
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    subprocess_handler.Popen = Fork
    return gosgd(arguments)


def start(job, command, **variables):
    words = ["run", "--exchange", "method=gosgd", *command.split()]
    return Command(job, words, environment() | variables, with_forks_of_torchrun)


def run(job, command, **variables):
    with start(job, command, **variables) as process:
        assert process.wait() == 0, process.output(1)
        return process.output(1)


def seen(job):
    return [json.loads(path.read_text()) for path in sorted(job.glob("seen-*.json"))]


def stored_options(job):
    return yaml.safe_load((job / "runs/train/config.resolved.yaml").read_text())["run"]


def test_every_option_of_torchrun_is_known_in_every_spelling():
    for action in get_args_parser()._actions:
        for option in set(action.option_strings) - {"-h", "--help", "-m"}:
            given = parse(["run", option, *([] if action.nargs == 0 else ["1"]), "train.py", "-t", "--nnodes=2"])
            assert (getattr(given, action.dest), given.script) == ("1", ["train.py", "-t", "--nnodes=2"])


@pytest.mark.slow
def test_a_command_for_one_node_runs_and_its_workers_can_meet_at_a_free_port(job):
    said = run(job, "--standalone --nnodes=1 --nproc_per_node 2 --max-restarts=1 -t 3 --rdzv_id=7 --module train meet")
    assert said.count("no effect here: --rdzv-id, --tee; the logs of all workers are in the run") == 1
    first, second = seen(job)
    assert first == second
    assert (first["WORLD_SIZE"], first["ranks"], first["MASTER_ADDR"]) == ("2", 2, "127.0.0.1")
    assert first["MASTER_PORT"] != "29500"
    assert stored_options(job)["restarts"] == 1


@pytest.mark.slow
def test_a_script_has_the_variables_of_torchrun_and_counts_its_restarts(job):
    (job / "train.py").write_text(VARIABLES)
    options = "--nproc-per-node=2 --max-restarts=2 --role=learner train.py"
    with Command(job, ["--standalone", *options.split()], environment(), torchrun) as process:
        assert process.wait() == 0, process.output(1)
    expected = json.loads((job / "variables-1.json").read_text())
    with start(job, options, DIES="1") as process:
        assert process.wait() == 0, process.output(1)
    found = json.loads((job / "variables-1.json").read_text())
    assert expected.keys() - found.keys() == set()
    of_each_start = ("MASTER_", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_USE_AGENT_STORE")
    changes = {name: found[name] for name in expected if found[name] != expected[name]}
    assert {name: value for name, value in changes.items() if not name.startswith(of_each_start)} == {
        "TORCHELASTIC_RESTART_COUNT": "1"
    }


def test_the_options_of_later_versions_of_torchrun_are_known():
    assert parse(["run", "--log-line-prefix-template", "${rank}: ", "train.py"]).script == ["train.py"]


@pytest.mark.slow
def test_variables_are_options_too_and_an_installed_command_runs(job):
    (job / "train").write_text(f"#!{sys.executable}\n{SCRIPT}")
    (job / "train").chmod(0o755)
    variables = {"PET_NPROC_PER_NODE": "2", "PET_MASTER_PORT": "1", "PATH": f"{job}:{os.environ['PATH']}"}
    said = run(job, "--group-size 2 --master_port=23456 --no-python train", **variables)
    assert "no effect" not in said
    assert [(one["WORLD_SIZE"], one["MASTER_PORT"]) for one in seen(job)] == [("2", "23456")] * 2
    assert stored_options(job)["workers"] == 1


@pytest.mark.slow
def test_torchrun_gives_the_workers_their_devices(job):
    run(job, "--nproc-per-node=2 --virtual-local-rank train.py", CUDA_VISIBLE_DEVICES="6,7")
    assert [one["CUDA_VISIBLE_DEVICES"] for one in seen(job)] == ["6", "7"]


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_a_command_for_two_nodes_runs_with_all_options_of_gosgd(job, host, address):
    def start_node(node):
        nodes = f"--nnodes 2 --node_rank {node} --master_addr 127.0.0.1 --master_port {address.split(':')[1]}"
        own = "--steps equal --restarts 2 --max-workers 5 --grace 1m --checkpoint-every 0 --log-every 7"
        variables = {"GOSGD_SHM_DIR": str(host(f"node-{node}").room), "UCX_TLS": "tcp", "PET_REDIRECTS": "3"}
        return start(job, f"{nodes} {own} -m train --log x", **variables)

    with start_node(0) as first, start_node(1) as second:
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
        assert "run directory" in first.output(0) + second.output(0)
    assert [(one["ranks"], one["arguments"]) for one in seen(job)] == [(2, ["--log", "x"])] * 2
    options = {"steps": "equal", "restarts": 2, "max_workers": 5, "grace_s": 60, "checkpoint_every_s": 0}
    options |= {"log_every": 7, "workers": 2, "exchange": {"method": "gosgd"}}
    assert {name: stored_options(job)[name] for name in options} == options


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("--virtual-local-rank absent.py", "got the script absent.py"),
        ("--nnodes=2 --rdzv-backend=none --rdzv-endpoint=127.0.0.1:1 train.py", "torchrun: .*'none'"),
    ],
)
@pytest.mark.slow
def test_a_mistake_that_is_found_under_torchrun_has_no_traceback(job, command, message):
    with start(job, command) as process:
        assert process.wait() == 2
        assert re.search(message, process.output(1))
        assert "Traceback" not in process.output(1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--nproc-per-node=0", "--nproc-per-node: got 0, expected 1 or more"),
        ("--nproc-per-node=many", "--nproc-per-node: got 'many', expected a number, auto or cpu"),
        ("--nproc-per-node=3 --group-size=2", "got 3, expected a multiple of --group-size 2"),
        ("--nproc-per-node=2 --workers=2", "got --nproc-per-node with --workers"),
        ("--nnodes=3:2", "--nnodes: got '3:2'"),
        ("--nnodes=2 --standalone", "--standalone runs on one node, but got --nnodes 2"),
        ("--nnodes=2 --listen 127.0.0.1:1", "--nnodes cannot be combined with --listen or --join"),
        ("--node-rank=1", "got --node-rank 1 with one node"),
        ("--master-port=70000", "--master-port: got '70000', expected a whole number from 0 to 65535"),
        ("--no-python sh", "--no-python: got sh, expected an executable Python script"),
    ],
)
def test_options_that_cannot_work_are_refused_in_one_line(job, capsys, options, message):
    assert main(["run", *options.split(), "train.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (job / "runs").exists()
