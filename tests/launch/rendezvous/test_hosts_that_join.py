"""Hosts that join and leave a running job: `--listen`, `--join HOST:PORT` and `gosgd serve`."""

import os
import signal
import socket
import subprocess
import time

import pytest
from safetensors.torch import load_file
from support.commands import gosgd
from support.hosts import why_no_network, why_no_nixl
from support.launching import PARTS, processes, until
from support.loop_jobs import write_jobs
from support.run_files import lines
from support.separate_host import SECRET
from torch.distributed import TCPStore

from benchmarks.common.network_namespaces import network
from gosgd.launch.cli.main import main as in_this_process
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.launch.jobs import join_handshake
from gosgd.launch.rendezvous import relay

pytestmark = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_joined_hosts_finish_job_after_first_host_is_killed(host):
    with network(4) as net:
        a, b, c, small = (host(name, namespace) for name, namespace in zip("abcs", net.names, strict=True))
        address = f"{net.addresses[3]}:29400"
        small.start("serve", address, GOSGD_SECRET="")
        until(lambda: "serving" in small.command.output(0))
        listening = subprocess.run([*net.inside(3), "ss", "-Hltn"], capture_output=True, text=True, check=True).stdout
        assert [line.split()[3] for line in listening.splitlines()] == [address]

        a.begin(address, "--workers", "1", "train.steps=3000", "run.eval_every=0", "run.log_every=500")
        a.says(f"join with: gosgd train --join {address}\n")
        a.trains((0, 0))
        trained_at = time.monotonic()
        b.start("train", "--join", address)
        b.trains((1, 0))
        c.start("train", "--join", address, "data.batch_size=4")
        c.trains((2, 0))
        a.says("(worker 2) has joined")
        a.kill()
        c.stop()
        b.says("(worker 2) has left")

        small.kill()
        b.says("is lost")
        b.trains((1, 0))
        small.start("serve", address)
        b.says("is back: hosts can join again")
        before_return_s = time.monotonic() - trained_at
        c.start("train", "--join", address, "data.batch_size=4")
        c.trains((2, 1))

        b.hurry()
        c.hurry()
        b.ends()
        c.ends()
        c.start("train", "--join", address)
        assert c.command.wait() == 2
        assert c.errors().startswith(f"gosgd: got {address}, whose job has ended; ")
        small.stop()
    for one in (b, c):
        summary = one.summary()
        assert (summary["interrupted"], summary["steps"] >= 3000) == (False, True)
        assert summary["accuracy"] > 0.93, "an undisturbed job has about 0.98, on 128 samples"
        assert summary["seconds"] > before_return_s, "the throughput is that of the whole job"
        assert lines(one.run / "metrics.jsonl")[-1]["ledger"]["balanced"]
        assert SECRET not in one.errors()
    (report,) = read_all([b.run])
    assert report.environment["steps"] == 3000
    assert report.elapsed == pytest.approx(b.summary()["seconds"], rel=0.01)
    models = [load_file(one.run / "final" / "model.safetensors") for one in (b, c)]
    assert all(models[0][name].equal(models[1][name]) for name in models[0])
    assert "grad_accum_steps: 4" in (c.run / "config.resolved.yaml").read_text()


@pytest.mark.slow
def test_first_host_can_rejoin_and_any_host_can_resume_run(host, address):
    a, b = host("a"), host("b")
    command = ["--workers", "1", "train.steps=1000000", "--resume", "auto"]
    a.begin(address, *command)
    a.trains((0, 0))
    b.start("train", "--join", address)
    b.trains((1, 0))
    a.kill()
    b.says("is lost")
    a.begin(address, *command)
    a.trains((0, 1))
    b.says("is back")
    a.stop()
    b.stop()
    stopped_at = b.summary()["steps"]

    b.start("train", "runs/own/config.resolved.yaml", "--resume", "auto", f"train.steps={stopped_at + 20}")
    b.ends()
    assert (b.summary()["steps"], b.summary()["interrupted"]) == (stopped_at + 20, False)
    assert "resumes from step" in (b.run / "logs/worker-0/attempt-0/stderr.log").read_text()


@pytest.mark.slow
@pytest.mark.nightly
def test_host_that_joins_a_p2p_job_ends_with_the_same_model(host, address):
    a, b = host("a"), host("b")
    a.begin(address, "--workers", "1", "exchange={method: p2p}", "train.steps=3000")
    a.trains((0, 0))
    b.start("train", "--join", address)
    b.trains((1, 0))
    a.hurry()
    b.hurry()
    a.ends()
    b.ends()
    assert a.summary()["loss"] == b.summary()["loss"]


@pytest.mark.slow
@pytest.mark.nightly
def test_host_that_joins_a_loop_job_follows_its_schedule(host, address):
    a, b = host("a"), host("b")
    for one in (a, b):
        write_jobs(one.folder)
    settings = ["run.dir=runs/own", "exchange.method=gosgd", "train.steps=1500", "run.log_every=1"]
    a.start("train", "loop.yaml", "--listen", address, "--workers", "1", *settings)
    a.trains((0, 0))
    b.start("train", "--join", address, "run.dir=runs/own")
    b.trains((1, 0))
    a.hurry()
    b.hurry()
    a.ends()
    b.ends()
    assert a.summary()["loss"] == b.summary()["loss"]
    assert lines(b.run / "workers/1/metrics.jsonl")[0]["learning_rate"] < 0.1


def with_short_lease(arguments):
    relay.LEASE_S = 2.0
    return gosgd(arguments)


@pytest.mark.slow
def test_unresponsive_host_rejoins_after_its_rank_is_reassigned(host, address):
    a, b, c = host("a"), host("b"), host("c")
    a.program = with_short_lease
    a.begin(address, "--workers", "1", "train.steps=1000000")
    a.trains((0, 0))
    b.start("train", "--join", address)
    b.trains((1, 0))
    silent = processes(b.folder)
    for pid in silent:
        os.kill(pid, signal.SIGSTOP)
    a.says("its ranks can be reassigned")
    c.start("train", "--join", address)
    c.trains((1, 1))
    for pid in silent:
        os.kill(pid, signal.SIGCONT)
    b.says("the job has given its ranks to another host; rejoining")
    b.trains((2, 0))
    c.trains((1, 1))


@pytest.mark.slow
def test_incompatible_host_is_rejected_and_job_continues(host, address, monkeypatch, capsys):
    a, b = host("a"), host("b")
    parts = PARTS.replace("count, 4,", "count, int(os.environ.get('FEATURES', 4)),") + "\nimport os\n"
    for one in (a, b):
        (one.folder / "parts.py").write_text(parts)
    a.begin(address, "--workers", "1", "train.steps=1000000", "run.max_workers=2")
    a.trains((0, 0))

    def refused(*arguments, lines=1, **variables):
        b.start("train", "--join", address, *arguments, **variables)
        assert b.command.wait() == 2, b.errors()
        assert not b.run.exists()
        assert len(b.errors().splitlines()) == lines, b.errors()
        return b.errors()

    assert "has a different secret than this host; put the job's secret in GOSGD_SECRET" in refused(
        GOSGD_SECRET=SECRET + "?"
    )
    assert "got --workers 2, expected at most 1: the job allows 2 workers (run.max_workers)" in refused(
        "--workers", "2"
    )
    assert "optimizer.lr: got 0.5 on this host and 0.1 in the running job" in refused("optimizer.lr=0.5")
    assert "got 5, expected a divisor of the job's 16 samples per step" in refused("data.batch_size=5")
    assert "got a model with 48 parameters on this host and 32 in the job" in refused(FEATURES="14")
    (b.folder / "parts.py").write_text(PARTS)
    assert "got different code on this host than on the first host of the job, in parts.py" in refused(lines=2)
    (b.folder / "parts.py").unlink()
    of_data, of_model = refused(lines=2).splitlines()
    assert of_data.startswith("gosgd: the job: data: ") and "the job: model: " in of_model

    monkeypatch.setenv("GOSGD_SECRET", SECRET)
    monkeypatch.setattr(join_handshake, "local_versions", lambda: {"gosgd": "9.9.9"})
    assert in_this_process(["train", "--join", address]) == 2
    assert capsys.readouterr().err.startswith("gosgd: got gosgd 9.9.9 on this host and ")

    store = TCPStore("127.0.0.1", int(address.partition(":")[2]))
    assert b"parts:" not in store.get("gosgd-job/job"), "the configuration is encrypted"
    store.set("gosgd-job/job", "damaged")
    until(lambda: store.get("gosgd-job/job") != b"damaged")
    a.trains((0, 0))


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--join", "{address}"], "where no job can be reached (connection refused); expected the address of --listen"),
        (["own.yaml", "--listen", "0.0.0.0:29400"], "which is a wildcard address"),
        (["own.yaml", "--listen", "29400"], "--listen: got 29400, expected HOST:PORT"),
        (["own.yaml", "--join", "{address}"], "expected only settings of this host"),
        (["--join", "{address}", "--listen", "{address}"], "got --listen with --join"),
    ],
)
def test_wrong_addresses_and_options_are_rejected(job, address, monkeypatch, capsys, arguments, said):
    monkeypatch.setenv("GOSGD_SECRET", SECRET)
    assert in_this_process(["train", *(word.format(address=address) for word in arguments)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


def test_serve_rejects_port_in_use(capsys):
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert in_this_process(["serve", f"127.0.0.1:{other.getsockname()[1]}"]) == 2
    assert "whose port is in use" in capsys.readouterr().err
