"""A loop's `evaluate` may take arbitrarily long, but a worker failure during it is still detected."""

import shutil

import pytest
from support import cluster_loops
from support.cluster_of_hosts import Cluster
from support.commands import main
from support.hosts import why_no_nixl
from support.loop_jobs import column, summary, train

pytestmark = pytest.mark.slow
TIMEOUT_S = 3
SYNC = f"exchange={{method: fully_sync, timeout_s: {TIMEOUT_S}}}"
DILOCO = f"exchange={{method: diloco, tau: 4, overlap_steps: 2, timeout_s: {TIMEOUT_S}}}"
CASES = {
    "fully_sync": [SYNC],
    "diloco": [DILOCO],
    "replicated": [SYNC, "train.replicate=2"],
    "local_model": [DILOCO, "run.eval_local=true"],
    "final_model": [SYNC, "loop.calls=[4]"],
    "gosgd": ["exchange={method: gosgd}", "train.stop=each"],
    "async_diloco": ["exchange={method: async_diloco}"],
    "downpour": ["exchange={method: downpour}"],
}


@pytest.fixture(autouse=True)
def loops_in_working_directory(jobs_in_working_directory):
    shutil.copy(cluster_loops.__file__, ".")


def loop(options):
    return f"loop={{name: 'cluster_loops:long_evaluation', {options}}}", "run.eval_every=4", "run.restarts=0"


@pytest.mark.in_ci("fully_sync")
@pytest.mark.parametrize("case", CASES)
def test_an_evaluation_may_take_three_times_the_timeout(case, capfd):
    train("run", *loop(f"seconds: {3 * TIMEOUT_S}, patience_s: {TIMEOUT_S}"), *CASES[case])
    assert summary("run")["steps"] >= 14 and not summary("run").get("missing_workers")
    assert column("run/metrics.jsonl", "workers")[-1] == 2
    warnings = [line for line in capfd.readouterr().err.splitlines() if "warning" in line]
    assert [("eval_data" in line) for line in warnings] == [True] * (case in ("fully_sync", "diloco", "replicated"))


@pytest.mark.nightly
@pytest.mark.parametrize("method", [SYNC, "exchange={method: gosgd}"], ids=["fully_sync", "gosgd"])
def test_other_hosts_wait_for_periodic_and_final_evaluations(method, tmp_path):
    if "gosgd" in method and (reason := why_no_nixl()):
        pytest.skip(reason)
    cluster = Cluster(tmp_path, 2)
    try:
        cluster.start_all(
            "loop.yaml", *loop(f"seconds: {3 * TIMEOUT_S}, patience_s: {TIMEOUT_S}, calls: [1, 4]"), method
        )
        assert cluster.ended() == [0, 0], cluster.errors(0) + cluster.errors(1)
        assert "stopped making progress" not in cluster.errors(1)
    finally:
        cluster.end()
    assert not summary("run")["interrupted"] and not summary("run").get("missing_workers")


def test_a_worker_that_freezes_in_an_evaluation_ends_the_job(capfd):
    assert main(["train", "loop.yaml", "run.dir=run", *loop("freezes: true"), SYNC, "run.grace_s=1"]) == 1
    assert "no heartbeat during an evaluation" in capfd.readouterr().err


def test_a_collective_in_evaluate_is_rejected_also_if_it_does_not_block(capfd):
    assert main(["train", "loop.yaml", "loop.name=cluster_loops:unfinished_collective", "run.eval_every=2"]) == 2
    assert "evaluate: got a collective" in capfd.readouterr().err
