"""`diloco` and compressed `persyn` with `train.shard`."""

from pathlib import Path

import pytest
from support.commands import main
from support.sharded_diloco import SHARDED, check_equals_unsharded, check_resumes_bitwise, words

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("job")]


def train(name, given):
    assert main(["train", *given, "--workers=2", f"run.dir={name}"]) == 0
    return Path(name)


def test_streamed_diloco_equals_the_unsharded_job():
    check_equals_unsharded(train)


@pytest.mark.parametrize("method", ["diloco", "persyn"])
@pytest.mark.nightly
def test_a_killed_job_resumes_bitwise_from_the_state_of_each_shard(monkeypatch, method):
    check_resumes_bitwise(train, monkeypatch, method)


@pytest.mark.parametrize(("before", "after"), [(SHARDED, "train.shard=1"), ("train.shard=1", SHARDED)])
@pytest.mark.in_ci(f"{SHARDED}-*")
def test_another_number_of_shards_restarts_the_outer_state_with_a_warning(capfd, before, after):
    train("run", words("diloco", before, "train.steps=5"))
    train("run", words("diloco", after, "train.steps=10", "--resume=auto"))
    assert "state is initialized again at step 5" in "".join(capfd.readouterr())
