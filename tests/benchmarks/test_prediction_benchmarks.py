"""Smoke tests of the prediction benchmark and the timm fine-tuning benchmark."""

import json
import pickle

import numpy as np
import pytest

from benchmarks.accuracy import timm_fine_tuning
from benchmarks.speed import predict

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def test_prediction_is_measured_beside_pandas(tmp_path):
    predict.main(["--quick", "--json", str(tmp_path / "out.json")])
    results = json.loads((tmp_path / "out.json").read_text())["results"]
    assert [one["way"] for one in results if one["peak_mb"] > 0] == ["gosgd predict", "pandas"]


def test_fine_tuning_is_measured_beside_a_timm_loop(tmp_path, capsys):
    pytest.importorskip("timm")
    batch = {
        "data": np.random.default_rng(0).integers(256, size=(50, 3072), dtype=np.uint8),
        "labels": [*range(10)] * 5,
    }
    for name in ("test_batch", *(f"data_batch_{number}" for number in range(1, 6))):
        (tmp_path / name).write_bytes(pickle.dumps(batch, protocol=2))
    timm_fine_tuning.main(["--quick", "--paired", "--data-root", str(tmp_path)])
    assert "timm, not pretrained" in capsys.readouterr().out
