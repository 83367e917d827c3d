"""Every method counts the bytes that it sends."""

import pytest
from support.methods import OPTIONS, name_of
from support.workers import Team, make_model

import gosgd
from gosgd.gossip.communication_matrices import messages

pytestmark = pytest.mark.slow

WORKERS, STEPS = 3, 12


def train(row):
    """Return the model size in bytes, and each worker's statistics after training."""
    job = Team(name_of(row), WORKERS, OPTIONS.get(row, {}))
    try:
        job.ask("start")
        job.ask("steps", STEPS, 0.01)
        return 4 * job.vectors().shape[1], job.ask("stats")
    finally:
        job.end()


@pytest.mark.parametrize(
    "row",
    [
        "persyn",
        "downpour",
        *(
            pytest.param(row, marks=pytest.mark.nightly)
            for row in ("none", "fully_sync", "balanced_sync", "easgd", "easgd_async")
        ),
    ],
)
def test_sent_bytes_match_cost_model(row):
    nbytes, stats = train(row)
    if row == "fully_sync":  # DDP does not send the padding of the flat vector
        nbytes = sum(parameter.nbytes for parameter in make_model("mlp").parameters())
    schedule = gosgd.METHODS.config(name_of(row)).of(**OPTIONS.get(row, {})).exchanges(WORKERS)
    expected = STEPS * messages(schedule, WORKERS) * nbytes
    assert [one["sent_bytes"] for one in stats] == pytest.approx([expected] * WORKERS, rel=0.001)


@pytest.mark.parametrize("row", ["gosgd", pytest.param("async_diloco", marks=pytest.mark.nightly)])
def test_total_received_bytes_do_not_exceed_total_sent_bytes(row):
    nbytes, stats = train(row)
    assert 0 < sum(one["merged_bytes"] for one in stats) <= sum(one["sent_bytes"] for one in stats)
    if row == "gosgd":
        assert [one["sent_bytes"] for one in stats] == [one["sent"] * nbytes for one in stats]
