"""The benchmark that measures recovery from a restart late in a job."""

import json

import pytest

from benchmarks.scripts.recovery import long_job


@pytest.mark.slow
@pytest.mark.usefixtures("forked_launchers")
def test_a_late_restart_and_its_journal_are_measured(tmp_path):
    long_job.main(["--quick", "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    (restart,) = found["restarts"]
    assert restart["step"] == 100 and restart["restart_s"] > 0
    assert 0 < found["bytes_per_step"] < 200
