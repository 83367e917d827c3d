"""The benchmark of a script's collective operations runs at a small size."""

import json

import pytest

from benchmarks.scripts import collectives


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("forked_launchers")
def test_both_launchers_time_an_all_reduce(tmp_path):
    collectives.main(["--quick", "--json", str(tmp_path / "out.json")])
    (turn,) = json.loads((tmp_path / "out.json").read_text())["results"]["all_reduce"]["2000"]
    assert turn["torchrun"] > 0 and turn["gosgd"] > 0
