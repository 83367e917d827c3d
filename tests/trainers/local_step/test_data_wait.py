"""The time spent waiting for data is logged, and causes one warning if it is large."""

import pytest
from support.commands import main
from support.run_files import lines

from gosgd.trainers.worker.data_wait import DataWaitStats

SLOW_DISK = """
import time

import torch


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 20

    def __getitem__(self, index):
        time.sleep(0.06)
        return torch.ones(2), index % 2
"""


@pytest.mark.parametrize(
    ("waits", "compute_s", "on_gpu", "is_starved"),
    [
        pytest.param([0.1] * 20, 0.1, False, True, id="slow loader"),
        pytest.param([1.6, *[0] * 15] * 3, 0.1, True, True, id="loaders that finish together"),
        pytest.param([0.005] * 900, 0.005, True, True, id="fast GPU"),
        pytest.param([0.005] * 900, 0.005, False, False, id="tiny job on a busy CPU"),
        pytest.param([0.1] * 100, 1, True, False, id="large model"),
        pytest.param([60, *[0.001] * 50], 0.01, False, False, id="one pause"),
    ],
)
def test_only_sustained_waits_count_as_starvation(waits, compute_s, on_gpu, is_starved):
    window = DataWaitStats(0, len(waits), sum(waits), max(waits))
    assert window.is_starved(sum(waits) + compute_s * len(waits), on_gpu) == is_starved


@pytest.mark.slow
@pytest.mark.parametrize("method", ["none", "balanced_sync"])
@pytest.mark.in_ci("none")
def test_starved_workers_log_the_wait_and_warn_once(tmp_path, monkeypatch, capsys, method):
    monkeypatch.chdir(tmp_path)
    (tmp_path / f"slow_{method}.py").write_text(SLOW_DISK)
    settings = [f"data={{name: 'slow_{method}:Samples', batch_size: 2, classes: 2}}", "model={name: mlp, hidden: []}"]
    settings += [
        f"exchange={{method: {method}}}",
        "train={steps: 15}",
        "run={dir: run, workers: 2, tensorboard: false}",
    ]
    assert main(["train", "digits", *settings]) == 0
    assert capsys.readouterr().err.count("raise data.loader_workers") == 1
    assert 0 < lines(tmp_path / "run/workers/0/metrics.jsonl")[-1]["data_wait_fraction"] <= 1
