"""The TCP sockets on which a job listens, for every way to start one, in network namespaces with two interfaces."""

import subprocess
import time
from pathlib import Path

import pytest
from support.commands import gosgd
from support.hosts import why_no_network
from support.interpreters import python, torchrun
from support.machines import FILES, FIRST_HOST, LOOPBACK, PORT, by_hand, watch

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())]

TRAIN = "train job.yaml exchange.method="
ON_ONE_MACHINE = {
    "train-gosgd": (gosgd, f"{TRAIN}gosgd --workers 2", set()),
    "train-downpour": (gosgd, f"{TRAIN}downpour --workers 2", set()),
    "train-fully_sync": (gosgd, f"{TRAIN}fully_sync --workers 2", {LOOPBACK}),
    "train-balanced_sync": (gosgd, f"{TRAIN}balanced_sync --workers 2", {LOOPBACK}),
    "train-replicated": (gosgd, f"{TRAIN}gosgd train.replicate=2 --workers 2", {LOOPBACK}),
    "python-train": (python, "from_python.py", {LOOPBACK}),
    "run-ddp": (gosgd, "run --workers 2 ddp.py", {LOOPBACK}),
    "run-no_ddp": (gosgd, "run --workers 2 no_ddp.py", {LOOPBACK}),
    "run-local_steps": (gosgd, "run --workers 2 --group-size 2 --exchange method=gosgd ddp.py", {LOOPBACK}),
    "run-attach": (gosgd, "run --workers 2 attached.py gosgd", set()),
    "doctor": (gosgd, "doctor", {LOOPBACK}),
}


@pytest.mark.in_ci("run-no_ddp")
@pytest.mark.parametrize("case", ON_ONE_MACHINE)
def test_a_job_on_one_machine_listens_only_on_loopback(machines, case):
    program, arguments, expected = ON_ONE_MACHINE[case]
    (machine,) = machines(1)
    machine.start(program, arguments)
    watch(machine)
    assert machine.addresses() == expected


@pytest.mark.in_ci("fully_sync-localhost-*")
@pytest.mark.parametrize(
    ("method", "address", "variables"),
    [
        ("fully_sync", "localhost", {}),
        ("gosgd", LOOPBACK, {}),
        ("downpour", LOOPBACK, {}),
        ("balanced_sync", FIRST_HOST, {"LOCAL_WORLD_SIZE": 2}),
    ],
)
def test_workers_started_by_hand_on_one_machine_listen_only_on_loopback(machines, method, address, variables):
    (machine,) = machines(1)
    for rank in range(2):
        machine.start(python, f"attached.py {method}", **by_hand(rank, address), **variables)
    watch(machine)
    assert machine.addresses() == {LOOPBACK}


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    ["attached.py fully_sync", f"-m gosgd {TRAIN}fully_sync", "-m gosgd run no_ddp.py"],
    ids=["attach", "train", "run"],
)
def test_on_one_machine_only_the_store_of_torchrun_listens_beyond_loopback(machines, arguments):
    (machine,) = machines(1)
    machine.start(torchrun, f"--nproc-per-node=2 --master-addr={FIRST_HOST} --master-port={PORT} {arguments}")
    watch(machine)
    assert machine.addresses(except_port=PORT) == {LOOPBACK}


@pytest.mark.in_ci("gosgd")
@pytest.mark.parametrize("method", ["gosgd", "fully_sync", "balanced_sync", "downpour"])
def test_workers_started_by_hand_on_two_machines_listen_on_one_interface(machines, method):
    first, second = machines(2)
    for rank, machine in enumerate((first, second)):
        machine.start(python, f"attached.py {method}", **by_hand(rank, FIRST_HOST), LOCAL_RANK=0)
    watch(first, second)
    assert first.addresses() == {first.address}
    assert second.addresses() == (set() if method == "downpour" else {second.address})


UNDER_TORCHRUN = {
    "train-gosgd": f"{TRAIN}gosgd",
    "train-fully_sync": f"{TRAIN}fully_sync",
    "train-balanced_sync": f"{TRAIN}balanced_sync",
    "train-downpour": f"{TRAIN}downpour",
    "train-replicated": f"{TRAIN}gosgd train.replicate=2",
    "run-ddp": "run ddp.py",
    "run-no_ddp": "run no_ddp.py",
    "run-local_steps": "run --exchange method=gosgd ddp.py",
}


@pytest.mark.in_ci("train-downpour")
@pytest.mark.parametrize("case", UNDER_TORCHRUN)
def test_on_two_machines_only_the_store_of_torchrun_listens_beyond_one_interface(machines, case):
    first, second = machines(2)
    for rank, machine in enumerate((first, second)):
        options = f"--nnodes=2 --node-rank={rank} --master-addr={FIRST_HOST} --master-port={PORT}"
        machine.start(torchrun, f"{options} -m gosgd {UNDER_TORCHRUN[case]}")
    watch(first, second)
    within_worker = {LOOPBACK} if case == "train-replicated" else set()
    assert first.addresses(except_port=PORT) == {first.address} | within_worker
    assert second.addresses() == (set() if case == "train-downpour" else {second.address} | within_worker)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    [
        "train job.yaml train.steps=1000000 {}",
        "train job.yaml train.steps=1000000 exchange.method=balanced_sync {}",
        "run {} attached.py gosgd",
    ],
    ids=["train-gosgd", "train-balanced_sync", "run"],
)
def test_an_elastic_job_listens_on_one_interface(machines, arguments):
    first, second = machines(2)
    for machine in (first, second):
        (machine.folder / "attached.py").write_text(FILES["attached.py"].replace("range(40)", "range(10**6)"))
    first.start(gosgd, arguments.format(f"--workers 1 --listen {FIRST_HOST}:{PORT}"))
    watch(first, until=lambda: first.addresses(except_port=PORT))
    second.start(gosgd, f"{arguments.split()[0]} --workers 1 --join {FIRST_HOST}:{PORT}")
    watch(first, second, until=second.addresses)
    for machine in (second, first):
        machine.commands[0].terminate()
        while machine.commands[0].poll() is None:
            machine.note_sockets()
            time.sleep(0.05)
    assert (first.addresses(), second.addresses()) == ({first.address}, {second.address})


def with_debian_host_name(arguments):
    """Run Python on a host whose /etc/hosts maps the name `first` as in the arguments."""
    address, *arguments = arguments
    Path("hosts").write_text(f"{address} first\n")
    subprocess.run(["mount", "--bind", "hosts", "/etc/hosts"], check=True)
    Path("nsswitch.conf").write_text("hosts: files\n")  # the default route must not carry DNS queries
    subprocess.run(["mount", "--bind", "nsswitch.conf", "/etc/nsswitch.conf"], check=True)
    subprocess.run(["ip", "route", "add", "default", "dev", "eth0"], check=True)
    return python(arguments)


@pytest.mark.in_ci("downpour")
@pytest.mark.parametrize("method", ["downpour", "fully_sync"])
def test_a_first_host_whose_name_resolves_to_loopback_listens_on_its_default_route(machines, method):
    first, second = machines(2)
    for rank, (machine, address) in enumerate([(first, "127.0.1.1"), (second, FIRST_HOST)]):
        machine.start(with_debian_host_name, f"{address} attached.py {method}", **by_hand(rank, "first"))
    watch(first, second)
    assert first.addresses() == {first.address}


@pytest.mark.nightly
@pytest.mark.parametrize("variable", ["GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "UCX_NET_DEVICES"])
def test_one_variable_selects_the_interface_for_all_sockets_but_the_store(machines, variable):
    first, second = machines(2)
    for rank, machine in enumerate((first, second)):
        subprocess.run(["ip", "-n", machine.name, "route", "replace", "10.78.0.0/24", "dev", "eth0"], check=True)
        variables = by_hand(rank, first.other_address) | {variable: "eth0"}
        machine.start(python, "attached.py balanced_sync", **variables)
    watch(first, second)
    assert (first.addresses(except_port=PORT), second.addresses()) == ({first.address}, {second.address})
    assert (first.other_address, PORT) in first.listened


@pytest.mark.nightly
def test_attach_shares_the_store_of_a_process_group_that_the_script_has_created(machines):
    (machine,) = machines(1)
    script = FILES["attached.py"].replace("\n", '\ntorch.distributed.init_process_group("gloo")\n', 1)
    (machine.folder / "attached.py").write_text(script)
    for rank in range(2):
        machine.start(python, "attached.py gosgd", **by_hand(rank, LOOPBACK), GLOO_SOCKET_IFNAME="lo")
    watch(machine)
    assert machine.addresses(except_port=PORT) == {LOOPBACK}


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["fully_sync", "balanced_sync"])
def test_containers_that_share_memory_but_not_loopback_use_their_interface(machines, method):
    first, second = machines(2)
    second.memory = first.memory
    for rank, machine in enumerate((first, second)):
        machine.start(python, f"attached.py {method}", **by_hand(rank, FIRST_HOST))
    watch(first, second)
    assert (first.addresses(), second.addresses()) == ({first.address}, {second.address})
