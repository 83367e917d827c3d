"""Jobs under torchrun on several hosts: dead hosts, interrupted links and slow networks."""

import json
import os
import re
import signal
import socketserver
import subprocess
import threading
import time
from collections import Counter

import pytest
import torch
from safetensors.torch import load_file
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.hosts import Union, why_no_network, why_no_nixl
from support.launching import environment, in_step, kill_all, pid_of, processes, until
from support.run_files import lines
from support.train_workers import last_steps

from benchmarks.common.network_namespaces import network, why_none
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.membership.published_weights import latest_sequence
from gosgd.gossip.communication.queue.mass_audit import audit

needs_network = pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
needs_nixl = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
needs_namespaces = pytest.mark.skipif(bool(why_none()), reason=why_none())
CUTS_S = [10.0, *map(float, os.environ.get("GOSGD_CUTS_S", "").split())]
# Extra seconds for which a worker stays cut off from the server.
SERVED_CUT_S = float(os.environ.get("GOSGD_SERVED_CUT_S", "0"))
BLOCKS = 3  # the `exchange.blocks` of JOB
JOB = """\
name: hosts
seed: 3
data: {name: 'slowly:digits', batch_size: 2}
model: {name: mlp, hidden: [16]}
optimizer: {name: sgd, lr: 0.3}
exchange: {method: gosgd, rho: 0.5, blocks: 3, trace: events}
train: {steps: 1000000}
run: {log_every: 1000, eval_every: 20, tensorboard: false}
"""
SLOWLY = '''\
"""The digits, a batch every 10 ms, so that three workers leave something of two processors to others.

While a file called `held` exists, a worker gets only 30 batches, and then says so in a file.
"""

import os
import time
from pathlib import Path

import torch
from gosgd.trainers.data.images.digits import _load_digits_array  # importing scikit-learn would take a second
from torch.utils.data import Dataset


class Digits(Dataset):
    def __init__(self, part):
        rows = torch.tensor(_load_digits_array()[part])
        self.x, self.targets = rows[:, :-1].float() / 16, rows[:, -1].long()
        self.batches = 0

    def __len__(self):
        return len(self.targets)

    def __getitems__(self, indices):
        self.batches += 1
        while self.batches > 30 and Path("held").exists():
            Path(f"held-{os.environ['RANK']}").touch()
            time.sleep(0.05)
        time.sleep(0.01)
        return [self[index] for index in indices]

    def __getitem__(self, index):
        return self.x[index], self.targets[index]


def digits():
    return Digits(slice(0, 1440)), Digits(slice(1440, None))
'''


@pytest.fixture
def cluster(job):
    """Yield a function that creates multi-host jobs, and afterwards check that they left nothing behind."""
    made = []

    def make(hosts, net=None):
        made.append(Cluster(job, hosts, net))
        return made[-1]

    yield make
    for one in made:
        one.end()


def steps(views, rank, generation=0):
    """Return a worker's local steps since its process started, or 0 if it has not started."""
    member = WorkerId(rank, generation)
    # Check the board first: before the worker appears, its control block may not exist, and `open` would cache that.
    return next(
        (int(view.open(member)[control_block.PROCESS_STEPS]) for view in views if view.board[rank] > generation), 0
    )


def weights(views, rank):
    """Return the newest weights that a worker has published."""
    member = WorkerId(rank, 0)
    view = next(view for view in views if view.board[rank])
    words = view.open(member)
    ring, last = torch.empty(0), -1
    while last != words[control_block.PUBLISH_COUNT]:  # retry if the worker published during the read
        last = words[control_block.PUBLISH_COUNT]
        ring = torch.frombuffer(bytearray(view.file(member, "published").read_bytes()), dtype=torch.float32)
    blocks = ring.view(BLOCKS + 1, -1)
    return torch.cat([blocks[latest_sequence(last, block, BLOCKS) % len(blocks)] for block in range(BLOCKS)])


def published(views):
    """Return whether every worker has published all its weight blocks."""
    members = ((view, WorkerId(rank, 0)) for rank, view in enumerate(views))
    return all(
        view.board[member.rank] and view.open(member)[control_block.PUBLISH_COUNT] >= BLOCKS for view, member in members
    )


def distance(views):
    """Return the distance between the first two workers' weights, relative to their norm."""
    one, other = weights(views, 0), weights(views, 1)
    return float((one - other).norm() / one.norm())


def merged_twice(job):
    """Return the messages that were merged more than once, with their counts."""
    merges = [event for path in (job / "run" / "trace").glob("*.jsonl") for event in lines(path)]
    counts = Counter(event["message"] for event in merges if event["do"] == "merge")
    assert len(counts) > 100
    return {message: count for message, count in counts.items() if count > 1}


@needs_network
@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["partition", "failure"])
def test_a_job_fails_if_its_hosts_finish_apart_but_not_if_one_is_lost(job, cluster, fault):
    (job / "hosts.yaml").write_text(JOB.replace("1000000", "1100").replace("eval_every: 20", "eval_every: 0"))
    (job / "slowly.py").write_text(SLOWLY)
    with network(2) as net:
        hosts = cluster(2, net)
        hosts.start_all("hosts.yaml")
        views = until(hosts.views)
        until(lambda: steps(views, 1) > 20)
        if fault == "partition":
            net.cut(1)
            until(lambda: any("a separate model" in log.read_text() for log in job.glob("run/logs/*/*/stderr.log")))
            net.mend(1)  # torchrun does not exit without its store
            assert any(hosts.ended())
        else:
            hosts.kill(1)
            until(lambda: not any(hosts.rooms[0].iterdir()))  # torchrun waits five more minutes for the lost host
    output = hosts.errors(0) + hosts.errors(1)
    assert ("have trained a separate model" in output) == (fault == "partition"), output
    assert (job / "run" / "final" / "model.safetensors").exists()


@needs_network
@pytest.mark.parametrize("seconds", CUTS_S)
@pytest.mark.slow
@pytest.mark.parametrize("rho", ["0.5", pytest.param("auto", id="eager", marks=pytest.mark.nightly)])
def test_training_survives_host_failure_and_network_partition(job, cluster, seconds, rho):
    (job / "hosts.yaml").write_text(JOB.replace("rho: 0.5", f"rho: {rho}"))
    (job / "slowly.py").write_text(SLOWLY)
    with network(3) as net:
        hosts = cluster(3, net)
        hosts.start_all("hosts.yaml")
        views = until(hosts.views)
        until(lambda: published(views) and steps(views, 2) > 200)
        net.shape(0, delay_ms=50, loss=0.01)
        together = distance(views)
        net.cut(1)
        hosts.kill(2)
        cut_at = time.monotonic()
        until(lambda: hosts.errors(1).count("unreachable") >= 2 and "worker 1 is unreachable" in hosts.errors(0))
        alone = [steps(views, rank) for rank in (0, 1)]
        time.sleep(max(0.0, cut_at + seconds - time.monotonic()))
        until(lambda: all(steps(views, rank) > before + 20 for rank, before in enumerate(alone)))  # both keep training
        gone_on = [steps(views, rank) - before for rank, before in enumerate(alone)]
        apart = distance(views)
        net.mend(1)
        until(lambda: re.search("is unreachable.*worker 1 is reachable", hosts.errors(0), re.DOTALL))
        until(lambda: distance(views) < apart / 3)
        ledger = audit(Union(views), 3, 100_000)
        assert ledger.balanced
        assert sorted(ledger.held) == [(0, 0), (1, 0)]
        assert ledger.lost > 0
        hosts.start(2, "hosts.yaml")  # the host keeps its rank and gets its weights from the others
        until(lambda: steps(hosts.views(), 2, 1) > 20)
        # Wait for all connections, which ending the job needs. The slow link delays the one between workers 2 and 0.
        logs = [job / "run/logs" / name / "stderr.log" for name in ("worker-0/attempt-0", "worker-2/attempt-1")]
        until(lambda: logs[0].read_text().count("worker 2 is reachable") > 1)
        until(lambda: all(f"worker {rank} is reachable" in logs[1].read_text() for rank in (0, 1)))
        views = hosts.views()
        if rho == "auto":  # a transfer that spans the partition lowers the measured bandwidth for a while
            until(lambda: distance(views) < apart / 2)
        else:
            assert distance(views) < apart
        ledger = audit(Union(views), 3, 100_000)
        assert (ledger.balanced, len(ledger.held)) == (True, 3)
        for process in hosts.running.values():
            process.send_signal(signal.SIGTERM)
        hosts.ended()
        print(f"distance {together:.3f}, after {seconds:.0f} s apart {apart:.3f}, steps alone {gone_on}, {ledger}")
    assert merged_twice(job) == {}
    evaluations = lines(job / "run" / "metrics.jsonl")
    assert max(line["workers"] for line in evaluations) == 3, "workers of other hosts are evaluated, too"
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["interrupted"]) == (3, True)
    assert (job / "run" / "final" / "model.safetensors").exists()


@pytest.mark.slow
@needs_network
@pytest.mark.parametrize(
    "exchange", ["{method: fully_sync}", "{method: persyn, tau: 5}", "{method: easgd, beta: 0.8, tau: 5}"]
)
@pytest.mark.in_ci("*fully_sync*", "*persyn*")
def test_the_collective_methods_train_across_hosts(job, cluster, exchange):
    with network(2) as net:
        hosts = cluster(2, net)
        hosts.start_all("small.yaml", f"exchange={exchange}", "train.steps=40")
        assert hosts.ended() == [0, 0], hosts.errors(1)
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["steps_total"], summary["interrupted"]) == (2, 80, False)
    assert summary["accuracy"] > 0.15


@pytest.mark.nightly
@pytest.mark.slow
@needs_network
def test_balanced_sync_survives_kill_and_matches_single_process(job, cluster):
    given = ["own.yaml", "exchange={method: balanced_sync, batch_size: 32}", "train.steps=200"]
    assert main(["train", *given, "--workers", "1", "run.dir=alone"]) == 0
    (job / "slowly").touch()
    with network(2) as net:
        hosts = cluster(2, net)
        hosts.start_all(*given)
        until(lambda: hosts.views() and steps(hosts.views(), 0) > 10)
        (job / "slowly").rename(job / "very_slowly")  # so the job outlasts the restart on a busy machine
        os.kill(pid_of(job, 0), signal.SIGKILL)
        until(lambda: steps(hosts.views(), 0, generation=1))
        (job / "very_slowly").unlink()
        assert hosts.ended() == [0, 0], hosts.errors(1)
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert (summary["steps"], summary["steps_total"], summary["interrupted"]) == (200, 400, False)
    torch.testing.assert_close(*(load_file(job / name / "final/model.safetensors") for name in ("run", "alone")))


@pytest.mark.slow
@pytest.mark.nightly
@needs_network
def test_ad_psgd_trains_through_a_kill_on_limited_links(job, cluster):
    (job / "very_slowly").touch()
    with network(2) as net:
        for host in range(2):
            net.limit(host, 4, queue_ms=100, also_received=True)
        hosts = cluster(2, net)
        hosts.start_all("own.yaml", "exchange={method: p2p}", "train.steps=400", "run.log_every=5")
        until(lambda: hosts.views() and steps(hosts.views(), 0) > 10)
        os.kill(pid_of(job, 0), signal.SIGKILL)
        until(lambda: steps(hosts.views(), 0, generation=1) > 20)
        (job / "very_slowly").rename(job / "slowly")
        assert hosts.ended() == [0, 0], hosts.errors(1)
    summary = json.loads((job / "run/final/summary.json").read_text())
    assert summary["steps"] >= 400 and not summary["interrupted"]
    restarted = json.loads((job / "run/workers/0/metrics.jsonl").read_text().splitlines()[-1])
    assert restarted["exchange"]["received"] > 10


@pytest.mark.slow
@needs_network
@pytest.mark.parametrize("method", ["async_diloco, period: 5", "p2p"])
def test_channels_train_across_hosts_without_duplicate_evaluations(job, cluster, method):
    with network(2) as net:
        hosts = cluster(2, net)
        hosts.start_all("small.yaml", f"exchange={{method: {method}}}", "train.steps=150", in_step(100))
        assert hosts.ended() == [0, 0], hosts.errors(1)
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["interrupted"]) == (2, False)
    assert summary["steps"] >= 150
    assert summary["accuracy"] > 0.5
    steps = [json.loads(line)["step"] for line in (job / "run" / "metrics.jsonl").read_text().splitlines()]
    assert len(steps) == len(set(steps)) > 2


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["{method: fully_sync}", "{method: persyn, tau: 50}"])
@pytest.mark.in_ci("{method: persyn, tau: 50}")
def test_sigterm_on_one_host_stops_all_workers_at_same_step(job, cluster, exchange):
    (job / "hosts.yaml").write_text(JOB)
    (job / "slowly.py").write_text(SLOWLY)
    hosts = cluster(2)
    hosts.start_all("hosts.yaml", f"exchange={exchange}", "run.eval_every=0")
    views = until(hosts.views)
    until(lambda: steps(views, 0) > 20)
    os.kill(pid_of(job, 1), signal.SIGTERM)
    assert hosts.ended() == [0, 0], hosts.errors(0)
    one, other = last_steps(job / "run", [0, 1])
    assert one == other > 20


def cut_off(hosts, net, own):
    """Cut worker 1's link for a few seconds, and check that it waits and logs this while the others continue."""
    net.cut(1)
    before = [own(rank) for rank in range(3)]
    (hosts.job / "held").unlink()
    until(lambda: re.search(r"worker 1: has waited \d+ s for the server to answer a '\w+' request", hosts.errors(1)))
    time.sleep(SERVED_CUT_S)
    until(lambda: all(own(rank) > before[rank] + 40 for rank in (0, 2)))
    assert own(1) <= before[1] + 5, "until its next request"
    net.mend(1)


def kill_the_server(hosts, net, own):
    """Kill the server, and check that its host starts a new one and that all workers reconnect."""
    kill_all([int((hosts.job / "run/server/pid").read_text())])
    (hosts.job / "held").unlink()
    until(lambda: "the server was killed by SIGKILL; restart 1 of 3" in hosts.errors(0))
    for host in range(3):
        until(lambda host=host: re.search(rf"worker {host}: reconnected after [\d.]+ s", hosts.errors(host)))


@needs_namespaces
@pytest.mark.parametrize(
    ("exchange", "befalls", "moves", "steps"),
    [
        ("{method: downpour, n_fetch: 5, n_push: 5}", cut_off, ("pushes", "fetches"), 400),
        pytest.param("{method: easgd, mode: async, tau: 5}", kill_the_server, ("moves",), 300, marks=pytest.mark.slow),
    ],
    ids=["downpour", "easgd"],
)
@pytest.mark.slow
@pytest.mark.in_ci("downpour")
def test_parameter_server_applies_updates_from_three_hosts_exactly_once(job, cluster, exchange, befalls, moves, steps):
    (job / "hosts.yaml").write_text(JOB.replace("lr: 0.3", "lr: 0.05"))
    (job / "held").touch()  # keeps the workers from finishing before the fault
    (job / "slowly.py").write_text(SLOWLY)
    with network(3) as net:
        hosts = cluster(3, net)
        hosts.start_all(
            "hosts.yaml", f"exchange={exchange}", f"train.steps={steps}", "train.stop=each", "run.eval_every=50"
        )
        views = until(hosts.views)

        def own(rank):
            return (
                int(views[rank].open(WorkerId(rank, 0))[control_block.PROCESS_STEPS]) if views[rank].board[rank] else 0
            )

        until(lambda: all((job / f"held-{rank}").exists() for rank in range(3)))
        befalls(hosts, net, own)
        assert hosts.ended() == [0, 0, 0], hosts.errors(1)
        until(lambda: not processes(job))
        assert [path for room in hosts.rooms for path in room.iterdir()] == []
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["steps_total"], summary["interrupted"]) == (3, 3 * steps, False)
    assert summary["accuracy"] > 0.6
    if befalls is kill_the_server:  # an isolated worker may not have published its weights
        assert lines(job / "run" / "metrics.jsonl")[-1]["workers"] == 3, "worker 0 evaluates all workers"
    figures = [lines(job / "run" / "workers" / str(rank) / "metrics.jsonl")[-1]["exchange"] for rank in range(3)]
    made = sum(its[name] for its in figures for name in moves)
    assert made == len(moves) * 3 * steps / 5
    assert lines(job / "run" / "server" / "metrics.jsonl")[-1]["version"] == made + 1, "and one last fetch"


@pytest.mark.slow
@needs_nixl
def test_training_continues_and_logs_when_rendezvous_host_fails(job, cluster):
    (job / "hosts.yaml").write_text(JOB)
    (job / "slowly.py").write_text(SLOWLY)
    hosts = cluster(2)
    hosts.start_all("hosts.yaml")
    views = until(hosts.views)
    until(lambda: steps(views, 1) > 20)
    hosts.kill(0)
    lost = (
        rf"the rendezvous store at 127\.0\.0\.1:{hosts.port} is lost \(.*\): training continues, and no host can join"
    )
    until(lambda: re.search(lost, hosts.errors(1)) and "worker 0 is unreachable" in hosts.errors(1))
    done = steps(views, 1)
    until(lambda: steps(views, 1) > done + 20)
    os.kill(pid_of(job, 1), signal.SIGKILL)
    until(lambda: "worker 1 was killed by SIGKILL; restart 1 of 3" in hosts.errors(1) and views[1].board[1] == 2)


HIDDEN = "import sys; sys.modules['nixl'] = None"
HASTY = "from gosgd.gossip.communication.store import signed_records; signed_records._INVALID_RECORD_GRACE_S = 0.5"


@pytest.mark.slow
@needs_nixl
@pytest.mark.parametrize(
    ("changes", "variables", "said"),
    [
        (
            ["exchange.rho=0.25"],
            {},
            [r"exchange\.rho: got 0\.25 on this host and 0\.5 on worker 0's host, expected the same configuration"] * 2,
        ),
        (
            [],
            {"PYTHONPATH": "{job}/other:{path}"},
            [r"got gosgd 9\.9\.9 on this host and \S+ on worker 0's host; install the same version"] * 2,
        ),
        ([], {"PYTHONPATH": "{job}/without:{path}"}, [r"need nixl, .*; pip install .*\[cluster\]"] * 2),
        (
            [],
            {"GOSGD_SECRET": "not the secret of the other host", "PYTHONPATH": "{job}/hasty:{path}"},
            [
                rf"got no record 'gosgd/0/1/{name}' of this job in \d+ s, the records found have a wrong signature"
                for name in ("host/1", "directory")
            ],
        ),
    ],
    ids=["configuration", "version", "no nixl", "secret"],
)
def test_incompatible_hosts_fail_at_startup(job, cluster, changes, variables, said):
    (job / "other" / "gosgd-9.9.9.dist-info").mkdir(parents=True)
    (job / "other" / "gosgd-9.9.9.dist-info" / "METADATA").write_text("Name: gosgd\nVersion: 9.9.9\n")
    for name, text in (("without", HIDDEN), ("hasty", HASTY)):
        (job / name).mkdir()
        (job / name / "sitecustomize.py").write_text(text)
    path = environment()["PYTHONPATH"]
    hosts = cluster(2)
    hosts.start(0, "small.yaml")
    hosts.start(1, "small.yaml", *changes, **{name: to.format(job=job, path=path) for name, to in variables.items()})
    assert hosts.ended() == [1, 1], "exit code of torchrun after a failed worker"
    for host, complaint in enumerate(said):
        assert re.search(complaint, hosts.errors(host)), hosts.errors(host)
        assert "exitcode  : 2" in hosts.errors(host)
        assert "Traceback (most recent call last):\n" not in hosts.errors(host).partition("gosgd: ")[0]
    assert not [*(job / "runs").glob("*")], "the corrected job can start in the same run directory"


class Question(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.recv(100)
        self.request.sendall(b"what?")


class Other(socketserver.ThreadingTCPServer):
    """An unrelated server that listens on torchrun's port."""

    allow_reuse_address = True


@pytest.mark.slow
def test_missing_master_or_busy_port_fails_all_hosts(job, cluster):
    hosts = cluster(2)
    hosts.start(1, "small.yaml", timeout_s=1)
    assert hosts.ended() == [1]
    assert f"timed out after 1000ms while trying to connect to (127.0.0.1, {hosts.port})" in hosts.errors(1)
    with Other(("", hosts.port), Question) as other:
        threading.Thread(target=other.serve_forever, daemon=True).start()
        for host in range(2):
            hosts.start(host, "small.yaml", timeout_s=1)
        assert hosts.ended() == [1, 1]
        other.shutdown()
    assert "address already in use" in hosts.errors(0)
    assert "Error" in hosts.errors(1)


@needs_nixl
@pytest.mark.slow
def test_the_consensus_error_of_a_single_host_is_never_reported(job, cluster):
    assert set(consensus_errors_on_two_hosts(job, cluster, "{method: async_diloco}", eval_every=2)) == {None}


@needs_nixl
@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    ["{method: gosgd, rho: 0.2, blocks: 3}", "{method: p2p}", "{method: easgd, mode: async, tau: 2}"],
    ids=["gosgd", "p2p", "easgd"],
)
@pytest.mark.in_ci("gosgd")
def test_the_final_consensus_error_has_the_last_weights_of_all_hosts(job, cluster, exchange):
    errors = consensus_errors_on_two_hosts(job, cluster, exchange, eval_every=0)
    one, other = (load_file(path)["vector"] for path in job.glob("run/checkpoints/worker-*/step-*5.safetensors"))
    assert errors == pytest.approx([float((one - other).square().sum()) / 2] * 2, rel=1e-5)


@needs_nixl
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["shard", "replicate"])
@pytest.mark.nightly
def test_workers_of_several_processes_finish_along_the_chain_and_resume(job, cluster, kind):
    """Without gossip, the final model is the plain mean of the last checkpoints."""
    for last, resume in ((3, ()), (6, ("--resume", "auto"))):
        hosts = cluster(2)
        train = f"train={{steps: {last}, stop: each, {kind}: 2}}"
        hosts.start_all("small.yaml", *resume, "exchange={method: gosgd, rho: 0}", train)
        assert hosts.ended() == [0, 0], hosts.errors(0) + hosts.errors(1)
        logs = "".join(path.read_text() for path in job.glob("run/logs/**/*.log"))
        assert "is reachable" in logs and "not pipelined" not in logs
        assert_final_model_is_the_mean(job, f"step-*{last}.safetensors")
        summary = json.loads((job / "run/final/summary.json").read_text())
        assert (summary["steps"], summary["mass_total"], summary["mass_lost"]) == (last, 1, 0)


def assert_final_model_is_the_mean(job, checkpoint):
    one, other = (load_file(path)["vector"] for path in job.glob(f"run/checkpoints/*/{checkpoint}"))
    assert not one.equal(other)
    mean = (one + other) / 2
    final = torch.cat([tensor.flatten() for tensor in load_file(job / "run/final/model.safetensors").values()])
    torch.testing.assert_close(final.sort().values, mean[mean != 0].sort().values)  # sorted, as the layouts differ


def consensus_errors_on_two_hosts(job, cluster, exchange, eval_every):
    """Return the consensus errors of all evaluations and of the final summary."""
    (job / "hosts.yaml").write_text(JOB)
    (job / "slowly.py").write_text(SLOWLY)
    hosts = cluster(2)
    overrides = "train={steps: 5, stop: each}", f"exchange={exchange}", f"run.eval_every={eval_every}"
    hosts.start_all("hosts.yaml", *overrides)
    assert hosts.ended() == [0, 0]
    records = [*lines(job / "run/metrics.jsonl"), json.loads((job / "run/final/summary.json").read_text())]
    return [record["consensus_error"] for record in records]


WIDE = """\
import os

import torch
from torch import nn


def model(differs):
    torch.manual_seed(int(os.environ.get("RANK", 0)) if differs else 0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10_000), nn.ReLU(), nn.Linear(10_000, 10))
"""
WIDE_BYTES = 3e6


def train_wide_model(job, cluster, exchange, differs=False, mbits=None, eval_every=0, counted="rx"):
    """Take two steps on two hosts. Return their output, and the model copies that host 1 received ("rx") or sent."""
    (job / "wide.py").write_text(WIDE)
    overrides = (
        f"model={{name: 'wide:model', differs: {differs}}}",
        f"exchange={exchange}",
        "train={steps: 2, stop: each}",
    )
    with network(2) as net:
        if mbits:
            net.limit(0, mbits, queue_ms=50, also_received=True)
        hosts = cluster(2, net)
        hosts.start_all("small.yaml", *overrides, f"run.eval_every={eval_every}")
        assert hosts.ended() == [0, 0], hosts.errors(1)
        received = subprocess.check_output([*net.inside(1), "cat", f"/sys/class/net/eth0/statistics/{counted}_bytes"])
    return hosts.errors(0) + hosts.errors(1), int(received) / WIDE_BYTES


@needs_network
@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "all_reduces"),
    [
        ("{method: persyn, tau: 5}", 2),  # one average for an evaluation and one at the end
        ("{method: persyn, tau: 1}", 2),
        ("{method: easgd, tau: 2}", 1),
        ("{method: balanced_sync}", 2),
    ],
    ids=["persyn", "equal", "easgd", "balanced"],
)
@pytest.mark.in_ci("persyn", "balanced")
def test_synchronous_hosts_send_no_models_for_the_start_or_for_metrics(job, cluster, exchange, all_reduces):
    _, copies = train_wide_model(job, cluster, exchange, eval_every=1)
    assert all_reduces < copies < all_reduces + 0.7


@needs_network
@pytest.mark.slow
def test_workers_send_the_server_only_a_sample_for_the_consensus_error(job, cluster):
    _, copies = train_wide_model(job, cluster, "{method: easgd, mode: async, tau: 5}", eval_every=1, counted="tx")
    assert copies < 0.3
    one, other = (load_file(path)["vector"] for path in job.glob("run/checkpoints/worker-*/step-*2.safetensors"))
    summary = json.loads((job / "run/final/summary.json").read_text())
    assert summary["consensus_error"] == pytest.approx(float((one - other).square().sum()) / 2, rel=0.2)
    assert summary["consensus_error_estimated"]


@needs_network
@pytest.mark.slow
def test_a_long_download_shows_progress_and_does_not_time_out(job, cluster):
    """The download takes 20 s, which is longer than both the start timeout and the hang detection timeout."""
    output, _ = train_wide_model(job, cluster, "{method: gosgd, rho: 0, start_timeout_s: 15}", differs=True, mbits=1.2)
    assert re.search(r"transferring the initial weights: .+B of 3 MB, \d+ s left", output)
    assert "starting without" not in output and "may hang" not in output


@needs_network
@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("method", "subjects"),
    [("gosgd, rho: 0, trace: events", ["last weights"]), ("downpour", ["last updates"])],
)
def test_a_finish_without_the_chain_shows_progress(job, cluster, method, subjects):
    output, _ = train_wide_model(job, cluster, f"{{method: {method}}}", mbits=2)
    assert set(re.findall(r"transferring the (.+): .+B of 3 MB, \d+ s left", output)) == set(subjects)


@needs_network
@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd, rho: 0", "p2p", "async_diloco"], ids=["gosgd", "p2p", "async_diloco"])
@pytest.mark.in_ci("gosgd")
def test_a_preempted_job_uses_its_grace_period_for_the_final_average(job, cluster, method):
    """Sending the model takes 2 s, as long as many training steps."""
    (job / "hosts.yaml").write_text(JOB)
    (job / "slowly.py").write_text(SLOWLY)
    (job / "wide.py").write_text(WIDE)
    overrides = "model={name: 'wide:model', differs: false}", "optimizer.lr=0.001", "run.eval_every=0"
    with network(2) as net:
        net.limit(0, 12, queue_ms=50, also_received=True)
        hosts = cluster(2, net)
        hosts.start_all("hosts.yaml", *overrides, f"exchange={{method: {method}}}")
        views = until(hosts.views)
        until(lambda: all(steps(views, rank) > 20 for rank in range(2)))
        for process in hosts.running.values():
            process.send_signal(signal.SIGTERM)
        hosts.ended()
    output = hosts.errors(0) + hosts.errors(1)
    assert not re.search("did not fit|last messages|lacks the last weights|not received its last", output), output
    assert all("continue with --resume auto" in hosts.errors(host) for host in range(2))
    summary = json.loads((job / "run/final/summary.json").read_text())
    assert (summary["workers"], summary["interrupted"]) == (2, True)
    if method.startswith("gosgd"):
        assert_final_model_is_the_mean(job, "step-*.safetensors")
