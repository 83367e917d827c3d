"""`gosgd calibrate` measures real processes, leaves only its file behind, and names a missing worker."""

import contextlib
import json
import os
from pathlib import Path

import pytest
import torch
from support.commands import Command, environment, main
from support.interpreters import torchrun
from support.ports import free_port

from gosgd.gossip.compression.loading import COMPRESSORS
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.calibration.job import as_calibration, read_job
from gosgd.launch.calibration.links import _pairings

JOB = {"name": "measured", "loop": {"name": "support.calibrated_loop:main"}, "train": {"epochs": 1}}
CALIBRATE = ["calibrate", "job.yaml", "--steps", "4"]
WEIGHT_BYTES = 4 * (2 * 33 * 32 + 33)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.yaml").write_text(json.dumps(JOB))


def files():
    return sorted(path.name for path in Path().iterdir())


@contextlib.contextmanager
def workers_on_hosts(hosts, workers, tmp_path_factory, *arguments):
    """Start rank r on `hosts[r]`, as srun would. Workers with different shared memory are on different hosts."""
    memory = {host: tmp_path_factory.mktemp("memory") for host in set(hosts)}
    with free_port() as port, contextlib.ExitStack() as stack:
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(workers)}
        processes = []
        for rank, host in enumerate(hosts):
            own = {"RANK": str(rank), "LOCAL_RANK": str(hosts[:rank].count(host)), "GOSGD_SHM_DIR": str(memory[host])}
            variables = environment() | common | own | {"GOSGD_SECRET": "s" * 32}
            processes.append(stack.enter_context(Command(Path.cwd(), [*CALIBRATE, *arguments], variables)))
        yield processes


@pytest.mark.slow
def test_a_loop_is_measured_on_two_hosts_and_explained(tmp_path_factory, capsys):
    with workers_on_hosts("ab", 2, tmp_path_factory, "loop.sleep_s=0.2") as processes:
        assert [process.wait() for process in processes] == [0, 0], [process.output(1) for process in processes]
        assert "on 2 nodes with 1 worker each" in processes[0].output(0)
    assert files() == ["cluster.yaml", "job.yaml"]
    cluster = ClusterFile.read(Path("cluster.yaml"))
    assert cluster.step_time[1] >= 0.2 and cluster.step_time[1] != cluster.step_time[0]
    assert len(cluster.bandwidth) == 2 and cluster.latency_s > 0
    assert cluster.model_bytes == pytest.approx(WEIGHT_BYTES, rel=0.05)
    assert cluster.model_shapes == {"32x32": 2, "32x1": 2, "1x32": 1, "1x1": 1}
    assert cluster.write_time.keys() == cluster.merge_time.keys() == {"none", "async_diloco", *COMPRESSORS}
    assert min(*cluster.write_time.values(), *cluster.powersgd_time.values(), cluster.orthogonalize_time) > 0
    assert main(["explain", "job.yaml", "--cluster", "cluster.yaml", "--json"]) == 0
    explained = json.loads(capsys.readouterr().out)["cluster"]
    assert explained["assumed"] == [] and explained["ddp"]["step_s"] > 0.2


@pytest.mark.slow
@pytest.mark.in_ci("replicated")
@pytest.mark.parametrize(
    ("arguments", "layout"),
    [
        pytest.param(["digits", "train.replicate=2", "train.steps=3", "--workers", "1"], (1, 2), id="replicated"),
        pytest.param(["slow_cluster", "--workers", "2"], (2, 1), id="simulated job"),
        pytest.param(["job.yaml", "train.replicate=2", "--workers", "2"], (2, 2), id="replicated loop"),
    ],
)
def test_without_a_launcher_the_command_starts_its_workers(arguments, layout):
    assert main(["calibrate", *arguments, "--steps", "3", "--out", "new/file.yaml"]) == 0
    cluster = ClusterFile.read(Path("new/file.yaml"))
    assert (cluster.workers_per_node, cluster.gpus_per_worker) == layout and cluster.bandwidth is None
    assert (cluster.intra_node_bandwidth is not None) == (layout == (2, 1))
    assert files() == ["job.yaml", "new"] and os.listdir("new") == ["file.yaml"]  # noqa: PTH208


@pytest.mark.slow
@pytest.mark.nightly
def test_it_runs_under_torchrun():
    arguments = ["--standalone", "--nproc-per-node=2", "-m", "gosgd", *CALIBRATE]
    with Command(Path.cwd(), arguments, environment(), torchrun) as process:
        assert process.wait() == 0, process.communicate()
    assert ClusterFile.read(Path("cluster.yaml")).workers == 2


@pytest.mark.gpu
def test_it_runs_on_gpus():
    assert main([*CALIBRATE, "run.device=cuda", "--workers", "2"]) == 0
    cluster = ClusterFile.read(Path("cluster.yaml"))
    assert cluster.device == torch.cuda.get_device_name() and cluster.intra_node_bandwidth
    assert {"write_time", "powersgd_time", "orthogonalize_time"} <= cluster.model_fields_set


@pytest.mark.slow
def test_a_worker_that_never_starts_is_named(tmp_path_factory):
    with workers_on_hosts("a", 3, tmp_path_factory, "--timeout", "2s") as (process,):
        assert process.wait() == 2
        assert "got 1 of 3 workers" in process.output(1) and "workers 1 and 2 are missing" in process.output(1)
    assert files() == ["job.yaml"]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("signal_name", ["SIGKILL", "SIGSTOP"])
def test_a_lost_worker_is_named(signal_name, tmp_path_factory):
    arguments = f"loop.signal_name={signal_name}", "--timeout", "20s"
    with workers_on_hosts("ab", 2, tmp_path_factory, *arguments) as (first, second):
        assert first.wait() == 1
        second.kill()
        assert "worker 1 on" in first.output(1) and "Traceback" not in first.output(1)
    assert files() == ["job.yaml"]


@pytest.mark.slow
@pytest.mark.nightly
def test_a_stopped_calibration_fails_and_leaves_nothing(capsys):
    assert main([*CALIBRATE, "loop.signal_name=SIGTERM", "--workers", "2"]) == 1
    assert "nothing was written" in capsys.readouterr().err
    assert files() == ["job.yaml"]


@pytest.mark.slow
@pytest.mark.nightly
def test_an_ema_changes_neither_the_size_of_the_model_nor_the_bytes_of_ddp(capsys):
    explained = []
    for ema in ("loop.ema=false", "loop.ema=true"):
        assert main([*CALIBRATE, ema]) == 0
        capsys.readouterr()
        other_cluster = "--hosts", "2", "--bandwidth", "1Mbit/s", "exchange={method: persyn, tau: 1}"
        assert main(["explain", "job.yaml", ema, "--cluster", "cluster.yaml", *other_cluster, "--json"]) == 0
        explained.append(json.loads(capsys.readouterr().out)["cluster"])
    plain, with_ema = ([one[row]["inter_node_bytes"] for row in ("ddp", "this")] for one in explained)
    assert with_ema == pytest.approx([plain[0], 2 * plain[1]], rel=0.02)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("hosts", "override", "message"),
    [
        ("ab", "run.nodes=3", "got workers on 2 nodes, expected run.nodes = 3"),
        ("aab", "seed=0", "got 2, 1 workers on the nodes, expected equally many"),
    ],
)
def test_an_incomplete_cluster_is_rejected(hosts, override, message, tmp_path_factory):
    with workers_on_hosts(hosts, len(hosts), tmp_path_factory, override) as processes:
        assert {process.wait() for process in processes} == {2}
        assert message in processes[0].output(1)
    assert files() == ["job.yaml"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["job.yaml", "--out", "job.yaml"], "--out: got job.yaml, which is not a cluster file"),
        (["digits", "train.shard=2"], "got train.shard=2, expected 1"),
    ],
)
def test_invalid_input_changes_nothing(arguments, message, capsys):
    assert main(["calibrate", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert files() == ["job.yaml"] and json.loads(Path("job.yaml").read_text()) == JOB


def test_references_keep_their_values_and_the_jobs_compressor_is_measured():
    overrides = ["exchange={method: gosgd, compress: {name: modulo, bits: 3}}", "name=with_${exchange.method}"]
    run = as_calibration(read_job("job.yaml", overrides, 2)[0], steps=None).config
    assert (run.name, run.exchange.compress) == ("with_gosgd", {"name": "modulo", "bits": 3})


@pytest.mark.parametrize("nodes", [2, 3, 4, 6])
def test_few_nodes_meet_each_other_once_and_one_at_a_time(nodes):
    rounds = list(_pairings(nodes))
    met = sorted(tuple(sorted(pair)) for pairs in rounds for pair in pairs)
    assert met == [(first, second) for first in range(nodes) for second in range(first + 1, nodes)]
    assert all(len({node for pair in pairs for node in pair}) == 2 * len(pairs) for pairs in rounds)
