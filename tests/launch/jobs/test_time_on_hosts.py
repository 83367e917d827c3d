"""The time breakdown of a job whose hosts share no run directory."""

import json
import socket

import pytest
from support.cluster_of_hosts import Cluster
from support.hosts import why_no_nixl
from support.loop_jobs import write_jobs

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())]


@pytest.mark.in_ci("gosgd", "downpour")
@pytest.mark.parametrize("method", ["fully_sync", "gosgd", "downpour", "p2p", "async_diloco", "balanced_sync"])
def test_the_summary_has_the_workers_of_all_hosts(tmp_path, method):
    write_jobs(tmp_path)
    cluster = Cluster(tmp_path, 2)
    try:
        for host in range(2):
            cluster.start(host, "built_in.yaml", f"exchange.method={method}", "train.stop=each", run=f"run{host}")
        assert cluster.ended() == [0, 0], cluster.errors(0) + cluster.errors(1)
    finally:
        cluster.end()
    summary = json.loads(next(tmp_path.glob("run*/final/summary.json")).read_text())
    assert [one["rank"] for one in summary["time_breakdown"] if one["compute"]] == [0, 1]
    assert summary["worker_hosts"] == dict.fromkeys("01", socket.gethostname())
    timelines = [json.loads(path.read_text()) for path in tmp_path.glob("run*/workers/*/timeline.json")]
    first, second = (timeline["clock_offsets"]["job-0"] for timeline in timelines)
    assert first == pytest.approx(second, abs=5), "these hosts have the same clock"
