"""Local and pooled metrics with servers, multi-process workers, simulated time and several hosts."""

import shutil

import pytest
from support import hospitals
from support.cluster_of_hosts import Cluster
from support.hospitals import ON_TEST_DATA, SHARED, check_summary
from support.hosts import why_no_nixl
from support.launching import started
from support.run_files import lines

pytestmark = [pytest.mark.slow, pytest.mark.nightly]
GOSSIP = "exchange={method: gosgd, rho: 0.2}"


@pytest.fixture(autouse=True)
def files(job):
    (job / "job.yaml").write_text(hospitals.JOB.replace("support.", ""))
    shutil.copy(hospitals.__file__, job)


def train(job, *overrides):
    with started(job, "train", "job.yaml", *overrides) as process:
        _, errors = process.communicate()
    assert process.returncode == 0, errors


@pytest.mark.parametrize(
    "overrides",
    [
        ["exchange={method: downpour}"],
        ["exchange={method: easgd}"],
        ["train.shard=2"],
        ["train.shard=2", GOSSIP],
        ["train.replicate=2", GOSSIP],
    ],
    ids=" ".join,
)
def test_per_worker_model_metrics_match_plain_pytorch(job, overrides):
    train(job, *overrides)
    check_summary(job / "run")


def test_balanced_sync_evaluates_local_models(job):
    train(job, SHARED.replace("support.", ""), "exchange={method: balanced_sync}", "run.eval_local=true")
    check_summary(job / "run", shared=True)


def test_run_stopped_early_on_combined_worker_test_sets_does_not_train_again_on_resume(job):
    for _ in range(2):
        train(job, "train={steps: 900, monitor: {metric: loss, patience: 1}}", *ON_TEST_DATA, "--resume", "auto")
    summary = check_summary(job / "run")
    assert (summary["stopped_early"], summary["job"]) == (True, 0)


def test_evaluation_does_not_change_final_weights_of_simulated_gossip_run(job):
    simulated = [GOSSIP, "simulate={step_time: 0.1}"]
    train(job, *simulated)
    train(job, *simulated, "run.eval_local=false", "run.eval_every=0", "run.dir=plain")
    check_summary(job / "run")
    evaluated, plain = (hospitals.saved_weights(job / run / "final")[0] for run in ("run", "plain"))
    assert evaluated.equal(plain)


@pytest.mark.parametrize(
    "exchange",
    [
        "exchange.method=persyn",
        "exchange={method: downpour}",
        pytest.param(GOSSIP, marks=pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())),
    ],
)
def test_metrics_include_the_workers_of_other_hosts(job, exchange):
    cluster = Cluster(job, 2)
    try:
        cluster.start_all("job.yaml", exchange)
        assert cluster.ended() == [0, 0], cluster.errors(0) + cluster.errors(1)
    finally:
        cluster.end()
    check_summary(job / "run")


@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.parametrize("exchange", [GOSSIP, "exchange={method: async_diloco}"])
def test_hosts_without_a_shared_file_system_report_the_same_mean(host, address, exchange):
    hosts = first, second = host("a"), host("b")
    first.begin(address, "--workers", "1", exchange, "train.steps=1000", "run.eval_local=true")
    first.trains((0, 0))
    second.start("train", "--join", address)
    second.trains((1, 0))
    for one in hosts:
        one.hurry()
    for one in hosts:
        one.ends()
    losses = [lines(one.run / f"workers/{rank}/metrics.jsonl")[-1]["test_loss"] for rank, one in enumerate(hosts)]
    for one in hosts:
        assert one.summary()["eval_local"] == {"workers": 2, "missing": []}
        assert one.summary()["local_loss"] == pytest.approx(sum(losses) / 2)
