"""The callbacks work with a compiled model, and with optimizers and modules that keep averages of the weights."""

import json
import os

import pytest
from support.commands import ROOT, gosgd


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "script", "arguments"),
    [
        (2, "trainer_variants.py", ["compiled"]),
        (1, "trainer_variants.py", ["compiled"]),
        (2, "trainer_variants.py", ["schedule-free"]),
        (2, "lightning_average.py", []),
    ],
    ids=["compiled", "compiled alone", "schedule-free optimizer", "moving average in the module"],
)
@pytest.mark.in_ci("compiled", "schedule-free optimizer", "moving average in the module")
def test_all_workers_end_with_the_same_trained_model(tmp_path, with_libraries, workers, script, arguments):
    words = ["run", "--workers", str(workers), str(ROOT / "tests/support" / script), *arguments]
    with_libraries(tmp_path, gosgd, words, 0, {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests")])})
    found = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("found-*.json"))]
    assert len(found) == workers
    assert found[0]["weight"] == found[-1]["weight"]
    assert found[0]["loss"] < 0.5  # an untrained model has a loss of at least 0.7
