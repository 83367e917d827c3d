"""The benchmark that compares the outer update rules of `async_diloco` runs at a small size."""

import json
import math

import pytest

from benchmarks.accuracy import outer_rules


@pytest.mark.nightly
@pytest.mark.slow
def test_ddp_and_both_rules_train_and_differ(tmp_path, capsys):
    outer_rules.main(["--quick", "--json", str(tmp_path / "out.json")])
    results = json.loads((tmp_path / "out.json").read_text())["results"]
    assert len(results) == 2
    for result in results:
        losses = {result[name] for name in ("ddp", "plain", "orthogonal")}
        assert len(losses) == 3 and max(losses) < math.log(256)
    assert "fine-tuning with LoRA" in capsys.readouterr().out
