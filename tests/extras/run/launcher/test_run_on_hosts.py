"""`gosgd run` under torchrun, on several hosts, and with hosts that join a running job."""

import json
import subprocess

import pytest
import torch
from support.commands import ROOT, Command
from support.hosts import why_no_network, why_no_nixl
from support.interpreters import torchrun, unshare_mounts
from support.launching import environment, start_torchrun
from support.run_files import lines

from benchmarks.common.network_namespaces import network

needs_nixl = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())

SCRIPT = """
import os, signal, sys, time
from pathlib import Path

import torch

import gosgd

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    # Worker 1 is killed once, and all end when its successor has trained.
    while not Path(sys.argv[1]).exists():
        optimizer.zero_grad()
        (model(torch.ones(1)) - 3).square().sum().backward()
        optimizer.step()
        if exchange.me == (1, 0) and exchange.status.process_steps == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        if exchange.me == (1, 1) and exchange.status.process_steps == 20:
            Path(sys.argv[1]).touch()
        time.sleep(0.01)
if exchange.holds_consensus:
    torch.save(model(torch.ones(1)).item(), "model.pt")
"""


def events(run):
    return [(event["event"], event["worker"]) for event in lines(run / "events.jsonl")]


def start_node(folder, room, address, node, *words, program=torchrun, **variables):
    """Start one of two nodes under torchrun, with `room` as its private shared-memory directory."""
    port = address.split(":")[1]
    options = ["--nnodes=2", f"--node-rank={node}", "--master-addr=127.0.0.1", f"--master-port={port}"]
    variables |= {"GOSGD_SHM_DIR": str(room), "UCX_TLS": "tcp"}
    return Command(folder, [*options, "-m", "gosgd", "run", *words], environment() | variables, program)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_script_under_torchrun_survives_the_death_of_a_worker(job):
    (job / "train.py").write_text(SCRIPT)
    with start_torchrun(job, "-m", "gosgd", "run", "train.py", "end") as process:
        assert process.wait() == 0, process.output(1)
    assert events(job / "runs/train") == [("failure", 1), ("restart", 1)]
    assert torch.load("model.pt") == pytest.approx(3, abs=0.1)


@pytest.mark.slow
def test_a_missing_script_under_torchrun_is_reported_once(job):
    with start_torchrun(job, "-m", "gosgd", "run", "missing.py") as process:
        assert process.wait() == 1
        assert process.output(1).count("gosgd: got the script missing.py") == 1


@pytest.mark.slow
@needs_nixl
def test_a_script_under_torchrun_on_two_hosts_survives_the_death_of_a_worker(job, host, address):
    (job / "train.py").write_text(SCRIPT)

    def start(node):
        return start_node(job, host(f"node-{node}").room, address, node, "train.py", "end")

    with start(0) as first, start(1) as second:
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
    assert events(job / "runs/train") == [("failure", 1), ("restart", 1)]
    assert torch.load("model.pt") == pytest.approx(3, abs=0.1)


@pytest.mark.slow
@needs_nixl
def test_a_host_that_joins_gets_the_command_of_the_script_and_saves_the_model_too(tmp_path, host, address):
    a, b = host("a"), host("b")
    for one in (a, b):
        (one.folder / "train.py").write_text(SCRIPT)
    a.start("run", "--listen", address, "train.py", str(tmp_path / "end"))
    a.says(f"join with: gosgd run --join {address}\n")
    b.start("run", "--join", address)
    a.ends()
    b.ends()
    assert events(b.folder / "runs/train") == [("failure", 1), ("restart", 1)]
    assert torch.load(a.folder / "model.pt") == torch.load(b.folder / "model.pt") == pytest.approx(3, abs=0.1)


ENDLESS = """
import time
from pathlib import Path

import torch

import gosgd

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    if Path("last").exists():
        exchange.start()
        torch.save((model(torch.ones(1)).item(), exchange.counter.job_step), "first.pt")
    while not Path("last").exists():
        optimizer.zero_grad()
        (model(torch.ones(1)) - 3).square().sum().backward()
        optimizer.step()
        time.sleep(0.01)
"""


@pytest.mark.slow
@needs_nixl
def test_a_script_resumes_on_a_host_that_has_left_the_job(host, address):
    a, b = host("a"), host("b")
    for one in (a, b):
        (one.folder / "train.py").write_text(ENDLESS)
    a.start("run", "--listen", address, "train.py")
    a.wait_until(lambda: a.members().get((0, 0), 0) > 30)
    b.start("run", "--join", address, "--workers", "2")
    b.trains((1, 0), (2, 0))
    b.stop()
    a.kill()

    (b.folder / "last").touch()
    b.start("run", "--resume", "auto", "train.py")
    b.ends()
    output, step = torch.load(b.folder / "first.pt")
    assert output == pytest.approx(3, abs=0.1)
    assert step > 30


@pytest.mark.slow
@pytest.mark.parametrize("logs", [[], ["--log-dir=/dev/null"]], ids=["with logs", "without"])
@pytest.mark.in_ci("with logs")
def test_one_child_supervises_although_torchrun_gives_all_the_local_rank_0(job, logs):
    (job / "train.py").write_text(SCRIPT + "Path(f'device-{exchange.me.rank}').write_text(os.environ[sys.argv[2]])")
    devices = "CUDA_VISIBLE_DEVICES"
    arguments = ["--standalone", "--nproc-per-node=2", "--virtual-local-rank", *logs]
    arguments += ["-m", "gosgd", "run", "train.py", "end", devices]
    with Command(job, arguments, environment() | {devices: "6,7"}, torchrun) as process:
        assert process.wait() == 0, process.output(1)
    assert events(job / "runs/train") == [("failure", 1), ("restart", 1)]
    assert [(job / f"device-{rank}").read_text() for rank in (0, 1)] == ["6", "7"]


@pytest.mark.slow
@needs_nixl
@pytest.mark.parametrize(
    ("words", "version", "said"),
    [
        (["train.py", "--lr=2"], None, "script.arguments: got ['--lr=2'] on this host and ['--lr=1'] on worker 0's"),
        (["--restarts=1", "train.py", "--lr=1"], None, "run.restarts: got 1 on this host and 3 on worker 0's"),
        (["train.py", "--lr=1"], "9.9.9", "got gosgd 9.9.9 on this host and "),
    ],
    ids=["arguments", "options", "version"],
)
def test_hosts_of_a_script_under_torchrun_that_do_not_fit_together_refuse_to_start(
    job, host, address, words, version, said
):
    (job / "train.py").write_text("import sys; sys.exit('the script has started')")
    variables = {}
    if version:
        (job / f"other/gosgd-{version}.dist-info").mkdir(parents=True)
        (job / f"other/gosgd-{version}.dist-info/METADATA").write_text(f"Name: gosgd\nVersion: {version}\n")
        variables["PYTHONPATH"] = f"{job}/other:{environment()['PYTHONPATH']}"
    with (
        start_node(job, host("a").room, address, 0, "train.py", "--lr=1") as first,
        start_node(job, host("b").room, address, 1, *words, **variables) as second,
    ):
        for node in (first, second):
            assert node.wait() == 1
            assert said in node.output(1)
    assert not list(job.glob("runs/*")), "the corrected job can start in the same run directory"


def torchrun_without_the_other_node(arguments):
    """Run torchrun in this process, with node a's folder hidden behind an empty mount."""
    unshare_mounts()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "../a"], check=True)
    return torchrun(arguments)


@pytest.mark.slow
@needs_nixl
def test_hosts_of_a_script_under_torchrun_need_no_shared_folder(job, host, address):
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("hiding a folder takes root")
    a, b = host("a"), host("b")
    for one in (a, b):
        (one.folder / "train.py").write_text(SCRIPT)
    words = [[str(one.folder / "train.py"), str(job / "end")] for one in (a, b)]
    with (
        start_node(a.folder, a.room, address, 0, *words[0]) as first,
        start_node(b.folder, b.room, address, 1, *words[1], program=torchrun_without_the_other_node) as second,
    ):
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
    assert events(b.folder / "runs/train") == [("failure", 1), ("restart", 1)]
    (model,) = job.glob("[ab]/model.pt")
    assert torch.load(model) == pytest.approx(3, abs=0.1)


OWN_LOOP = str(ROOT / "tests/extras/run/balanced/train.py")


def result_of_torchrun(folder, *traits, ranks=2):
    folder.mkdir()
    words = ["--standalone", f"--nproc-per-node={ranks}", OWN_LOOP, *traits]
    with Command(folder, words, environment() | {"NOTES": "."}, torchrun) as process:
        assert process.wait() == 0, process.output(1)
    return torch.load(folder / "result-0.pt")


@pytest.mark.slow
@needs_nixl
@pytest.mark.nightly
def test_a_rank_whose_moved_rows_fail_on_one_of_two_hosts_is_restarted_with_equal_parts(job, host, address):
    def start(node):
        words = [
            "--exchange",
            "split=[3,1]",
            OWN_LOOP,
            "fail=bug:synchronous.balancing.rows.helper.Helper._add_gradient",
        ]
        return start_node(job, host(f"node-{node}").room, address, node, *words, NOTES=".")

    with start(0) as first, start(1) as second:
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
    assert events(job / "runs/train") == [("failure", 0), ("restart", 0)]
    torch.testing.assert_close(torch.load("result-0.pt"), result_of_torchrun(job / "ddp"))


@pytest.mark.slow
@needs_nixl
@pytest.mark.nightly
def test_rows_move_between_hosts_and_a_restart_on_one_of_them_is_waited_for(job, host, address):
    def start(node):
        words = ["--exchange", "split=[3,1]", OWN_LOOP, "accumulate=2", "die=1:15", "memory=16,8"]
        return start_node(job, host(f"node-{node}").room, address, node, *words, NOTES=".")

    with start(0) as first, start(1) as second:
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
    assert events(job / "runs/train") == [("failure", 1), ("restart", 1)]
    expected = result_of_torchrun(job / "ddp", "accumulate=2")
    for rank in (0, 1):
        torch.testing.assert_close(torch.load(f"result-{rank}.pt"), expected)


@pytest.mark.slow
@needs_nixl
@pytest.mark.nightly
def test_a_host_that_has_joined_keeps_the_state_until_the_first_one_takes_its_ranks_again(tmp_path, host, address):
    server, first, guest, traits = host("server"), host("a"), host("b"), ["rows=96", "epochs=20"]
    words = ["run", "--listen", address, "--workers=2", "--wait-for-restart=inf", "--exchange=method=balanced_sync"]
    words += ["--resume=auto", OWN_LOOP, *traits, "wait=3"]
    server.start("serve", address)
    server.wait_until(lambda: "serving" in server.command.output(0))
    first.start(*words, NOTES=".")
    first.says("join with")
    guest.start("run", "--join", address, "--workers=1", NOTES=".", GUEST="1")
    guest.says("rank 2 trains from step")
    first.kill()
    (first.folder / "back").touch()
    first.start(*words, NOTES=".")
    first.ends()
    guest.ends()
    assert "rank 0 trains from step" in first.errors()
    expected = result_of_torchrun(tmp_path / "ddp", *traits)
    torch.testing.assert_close(torch.load(first.folder / "result-0.pt"), expected)


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_of_a_split_network_only_the_side_with_rank_0_trains_on(host):
    with network(2) as net:
        first, second = hosts = [host(f"node-{node}", net.names[node]) for node in (0, 1)]
        nodes = ["--nnodes=2", "--nproc-per-node=1", f"--master-addr={net.addresses[0]}", "--master-port=29500"]
        for node, one in enumerate(hosts):
            one.start("run", *nodes, f"--node-rank={node}", "--steps=equal", OWN_LOOP, "epochs=30", "wait=3", NOTES=".")
        notes = second.folder / "rank-1.jsonl"
        second.wait_until(lambda: notes.exists() and len(lines(notes)) > 3)
        net.cut(1)
        first.says("the job lacks the samples of rank 1")
        second.says("waits for rank 0, which is unreachable and may be training without this host")
        assert "lacks the samples" not in second.errors()
        net.mend(1)
        second.says("rank 1 trains from step")
        for one in hosts:
            (one.folder / "back").touch()
        for one in hosts:
            one.ends()
    results = [torch.load(one.folder / f"result-{node}.pt")["model"] for node, one in enumerate(hosts)]
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.nightly
@needs_nixl
def test_three_hosts_resume_with_the_losses_of_all_ranks(tmp_path, host, address):
    """Each journal is backed up on only one other host, so the host that writes the checkpoint must fetch one."""
    hosts, port = [host(f"node-{node}") for node in range(3)], address.split(":")[1]
    nodes = ["--nnodes=3", "--nproc-per-node=1", "--master-addr=127.0.0.1", f"--master-port={port}", "--resume=auto"]

    def train(*traits):
        for node, one in enumerate(hosts):
            one.start("run", *nodes, f"--node-rank={node}", "--steps=equal", OWN_LOOP, "logs", *traits, NOTES=".")
        return [one.command.wait() for one in hosts]

    train("die=1:6", "stop=0:15,1:15,2:15")
    assert not list(tmp_path.glob("*/losses-*.json"))
    assert train() == [0, 0, 0], [one.errors() for one in hosts]
    result_of_torchrun(tmp_path / "ddp", "logs", ranks=3)
    for node, one in enumerate(hosts):
        found, expected = (
            json.loads((at / f"losses-{node}.json").read_text()) for at in (one.folder, tmp_path / "ddp")
        )
        assert found == pytest.approx(expected, rel=1e-9), one.errors()


STALLED_LINK = """
import threading

import torch
import torch.distributed as dist

from gosgd.extras.run.process import current_process
from gosgd.extras.run.ranks.record_writer import RecordWriter

dist.init_process_group("gloo")
dist.barrier()
is_over = threading.Event()
if dist.get_rank() == 0:  # its records reach the last host only after the broadcast
    ranks, send = current_process().ranks, RecordWriter.send
    stalled = ranks._link._senders[ranks.status(2).host, False].thread

    def send_late(*arguments):
        if threading.current_thread() is stalled and arguments[1].startswith("call-") and arguments[1] not in before:
            is_over.wait()
        send(*arguments)

    before = ranks.board.names()
    RecordWriter.send = send_late
value = torch.tensor([7 + dist.get_rank()])
dist.broadcast(value, 0)
is_over.set()
dist.all_reduce(value)
assert value.item() == 3 * 7
"""


@pytest.mark.slow
@needs_nixl
def test_a_broadcast_completes_if_one_receiver_has_finished_before_another_hears_of_it(host, address):
    """The late receiver must not take the early receiver's result from the board, or the source would wait forever."""
    hosts, port = [host(f"node-{node}") for node in range(3)], address.split(":")[1]
    nodes = ["--nnodes=3", "--nproc-per-node=1", "--master-addr=127.0.0.1", f"--master-port={port}"]
    for node, one in enumerate(hosts):
        (one.folder / "train.py").write_text(STALLED_LINK)
        one.start("run", *nodes, f"--node-rank={node}", "--max-restarts=0", "train.py")
    for one in hosts:
        one.ends()
