"""Two workers of two DDP ranks each, in a custom training loop under torchrun that compares the ranks every step."""

import json
import re
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.interpreters import torchrun

from gosgd.gossip.communication.membership.shm_directory import root


@pytest.mark.slow
def test_ddp_ranks_of_a_worker_stay_in_sync_and_exchange_one_weight_copy():
    options = ["--standalone", "--nproc-per-node=4", str(Path(__file__).parent / "replicated_loop.py")]
    with Command(Path.cwd(), options, environment() | {"OMP_NUM_THREADS": "1"}, torchrun) as job:
        out, error = job.communicate()
    assert job.returncode == 0, error[-3000:]
    ranks = sorted(map(json.loads, re.findall(r"\{.*\}", out)), key=lambda line: line["rank"])
    assert len(ranks) == 4
    for rank in ranks:
        assert max(rank["distances"]) < 1e-5  # matches one process that trains on all batches
        assert "expected consecutive ones" in rank["refusals"][0]
        assert "with peers=adaptive, expected at most 1" in rank["refusals"][1]
        assert "got different gradients in the processes of a worker" in rank["refusals"][2]
    for method in ("easgd", "gosgd", "async_diloco", "overlapped push-sum", "rule"):
        results = [rank[method] for rank in ranks]
        assert results[0] == results[1]
        assert results[2] == results[3]
        (consensus,) = [result for result in results[::2] if result["holds_consensus"]]
        assert consensus["loss"] < 1.4
    first, second = ranks[0]["gosgd"], ranks[2]["gosgd"]
    assert (first["recoveries"], second["recoveries"]) == (0, 1)
    assert ranks[2]["async_diloco"]["recoveries"] == 1
    assert first["received"] > 5
    # `received` counts only the first of the three blocks, which are sent separately.
    assert first["merged_bytes"] % (first["bytes"] // 3) == 0
    assert round(first["merged_bytes"] / (first["received"] * first["bytes"])) == 1
    assert not list(root().glob("gosgd-*"))
