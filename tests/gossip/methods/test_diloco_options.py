"""How the `diloco` method works with configuration overrides, the method registry and `explain`."""

import pytest

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.trainers.config import RunConfig

STREAMED = "tau: 8, blocks: 4, overlap_steps: 2, compress: int4"


@pytest.mark.parametrize(("old", "new"), [("persyn", "diloco"), ("diloco", "persyn")])
def test_a_switch_of_the_method_keeps_streaming_and_compression(tmp_path, old, new):
    path = tmp_path / "job.yaml"
    path.write_text(f"extends: digits\nexchange: {{method: {old}, {STREAMED}}}\n")
    options = load(path, [f"exchange.method={new}"], RunConfig).config.exchange
    assert (options.tau, options.blocks, options.overlap_steps, options.compress) == (8, 4, 2, "int4")


@pytest.mark.slow
def test_explain_says_that_it_cannot_replay_a_huge_compressed_job(capsys):
    cluster = ["--hosts=160", "--bandwidth=1Gbit/s", "--step-time=1s"]
    assert main(["explain", "digits", f"exchange={{method: diloco, {STREAMED}}}", *cluster]) == 0
    assert "too many to replay" in " ".join(capsys.readouterr().out.split())
