"""A job stops before it sends weights over a public address. Here a private address is classified as public."""

import json
import time
from functools import partial

import pytest
from support.commands import gosgd
from support.hosts import why_no_network
from support.interpreters import Fork, python, torchrun
from support.machines import FILES, FIRST_HOST, PORT, by_hand, watch
from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

from gosgd.gossip.communication import network
from gosgd.gossip.communication.store.signed_records import Records

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())]


def taking_for_public(address, program, arguments):
    network.is_public = address.__eq__
    subprocess_handler.Popen = Fork  # so that the children of `gosgd run --nnodes` inherit the classification
    return program(arguments)


def reading_late(program, arguments):
    """Run a program as on a busy host, which reads the other hosts' records long after they have read its own."""
    get = Records.get

    def get_late(*given):
        time.sleep(1)
        return get(*given)

    Records.get = get_late
    return program(arguments)


def check_stopped(machine, address, code=2):
    (command,) = machine.commands
    assert command.wait() == code, command.output(1)
    assert f"got the public address {address}, expected private ones" in command.output(1)
    assert "add public_address to run.allow" in command.output(1)
    assert not (machine.folder / "runs").exists()


def check_allowed(*machines):
    watch(*machines)
    summaries = [path for machine in machines for path in machine.folder.glob("runs/*/final/summary.json")]
    assert json.loads(summaries[0].read_text())["allowed"] == ["public_address"]


@pytest.mark.in_ci("stopped-train")
@pytest.mark.parametrize("command", ["train", "run"])
@pytest.mark.parametrize("outcome", ["stopped", "allowed"])
def test_all_nodes_stop_if_one_has_a_public_address(machines, command, outcome):
    first, second = machines(2)
    for rank, machine in enumerate((first, second)):
        options = f"--nnodes=2 --node-rank={rank} --master-addr={FIRST_HOST} --master-port={PORT}"
        if command == "train":
            allow = "run.allow=[public_address]" if outcome == "allowed" else ""
            program, arguments = torchrun, f"{options} -m gosgd train job.yaml {allow}"
        else:
            allow = "--allow public_address" if outcome == "allowed" else ""
            program, arguments = gosgd, f"run {options} {allow} ddp.py"
        machine.start(partial(taking_for_public, second.address, program), arguments)
    if outcome == "allowed":
        check_allowed(first, second)
    else:
        for machine in (first, second):
            check_stopped(machine, second.address, code=1 if command == "train" else 2)  # torchrun always exits with 1


@pytest.mark.in_ci("stopped")
@pytest.mark.parametrize("outcome", ["stopped", "allowed"])
def test_attach_raises_on_all_hosts_if_one_has_a_public_address(machines, outcome):
    first, second = machines(2)
    for rank, machine in enumerate((first, second)):
        if outcome == "allowed":
            script = FILES["attached.py"].replace("method=", 'allow=["public_address"], method=')
            (machine.folder / "attached.py").write_text(script)
        program = partial(taking_for_public, first.address, partial(reading_late, python) if rank else python)
        machine.start(program, "attached.py fully_sync", **by_hand(rank, FIRST_HOST))
    if outcome == "allowed":
        watch(first, second)
    else:
        for machine in (first, second):
            check_stopped(machine, first.address, code=1)


@pytest.mark.in_ci("run*")
@pytest.mark.parametrize("arguments", ["train job.yaml {}", "run {} ddp.py"])
def test_an_elastic_job_does_not_start_at_a_public_address(machines, arguments):
    (machine,) = machines(1)
    machine.start(partial(taking_for_public, FIRST_HOST, gosgd), arguments.format(f"--listen {FIRST_HOST}:{PORT}"))
    check_stopped(machine, FIRST_HOST)


@pytest.mark.nightly
def test_a_host_with_a_public_address_cannot_join(machines):
    first, second = machines(2)
    first.start(gosgd, f"train job.yaml train.steps=1000000 --workers 1 --listen {FIRST_HOST}:{PORT}")
    watch(first, until=lambda: first.addresses(except_port=PORT))
    second.start(partial(taking_for_public, second.address, gosgd), f"train --join {FIRST_HOST}:{PORT}")
    check_stopped(second, second.address)
    first.commands[0].terminate()


@pytest.mark.nightly
def test_a_job_on_one_machine_does_not_use_its_public_address(machines):
    (machine,) = machines(1)
    options = f"--nproc-per-node=2 --master-addr={FIRST_HOST} --master-port={PORT}"
    machine.start(partial(taking_for_public, FIRST_HOST, torchrun), f"{options} -m gosgd train job.yaml")
    watch(machine)
    assert list(machine.folder.glob("runs/*/final/summary.json"))
